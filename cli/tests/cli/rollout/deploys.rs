//! Tests the situations that a team runs into over an ordinary week of deploys.

use serde_json::json;
use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::wait_until;
use trimtab_tests::process::Process;

use super::caller::{Caller, Faults};
use super::{Releases, TIMED_PLAN, assert_contains_in_order, only};

/// The deploy script, for a staging service with no traffic.
const SCRIPT: [&str; 5] = [
    "canary catalog RELEASE --share 25%",
    "bake catalog RELEASE --for 1s --if-no-data continue",
    "switch catalog RELEASE",
    "bake catalog RELEASE --for 1s --if-no-data continue",
    "teardown catalog --replaced-by RELEASE --wait",
];

impl Releases {
    fn install(&self, release: &str, id: &str) -> Process {
        self.registry
            .register("catalog", release, id, &unused_address().to_string())
    }

    /// Installs a release and runs the script's first `lines`. Returns their output.
    fn deploy(&mut self, release: &str, lines: usize) -> String {
        self.instances.push(self.install(release, release));
        let run = |line: &&str| self.expect(0, &line.replace("RELEASE", release)).stdout;
        SCRIPT[..lines].iter().map(run).collect()
    }

    #[track_caller]
    fn assert_only_running(&self, release: &str) {
        let view = self.json("resolve catalog");
        assert_eq!(view["route"]["weights"], only(release));
        assert_eq!(view["instances"].as_array().unwrap().len(), 1, "{view:#}");
    }
}

#[test]
fn script_needs_no_flags_after_a_canceled_job_or_a_rollback() {
    let mut releases = Releases::new(&[]);
    releases.deploy("first", 5);

    releases.deploy("canceled", 1);
    let output = releases.deploy("next", 5);
    assert_contains_in_order(&output, &["was not analyzed", "was not analyzed"]);
    assert!(!output.contains("passed"), "{output}");
    releases.assert_only_running("next");

    releases.deploy("bad", 3);
    releases.expect(0, "rollback catalog");
    releases.deploy("fix", 5);
    releases.assert_only_running("fix");
}

#[test]
fn rollout_without_a_control_or_traffic_is_not_analyzed() {
    let releases = Releases::new(&["catalog"]);
    for arguments in ["v1".to_owned(), format!("v2 {TIMED_PLAN}")] {
        let done = releases.expect(0, &format!("rollout start catalog {arguments} --wait"));
        assert_contains_in_order(&done.stdout, &["was not analyzed"]);
    }
    assert_eq!(
        releases.json("status catalog")["deploy"]["analysis"],
        "skipped"
    );
}

#[test]
fn naming_the_rollback_target_fails_and_gives_the_right_command() {
    let releases = Releases::new(&["catalog"]);
    for change in ["canary catalog v2", "switch catalog v2"] {
        releases.expect(0, change);

        let error = releases.expect(1, "rollback catalog v1").stderr;
        assert_contains_in_order(&error, &["`trimtab rollback catalog v2`"]);
        assert!(!error.contains("v3"), "{error}");
    }
}

#[test]
fn rolling_back_a_dark_release_does_not_claim_to_move_traffic() {
    let releases = Releases::new(&["catalog"]);
    let output = releases.expect(0, "rollback catalog v2").stderr;
    assert_contains_in_order(&output, &["weights for catalog are unchanged"]);
    assert!(!output.contains("routed"), "{output}");
}

#[test]
fn revert_or_next_commit_during_the_second_bake_leads_to_a_rollback() {
    let releases = Releases::new(&["catalog"]);
    releases.expect(0, "switch catalog v2");
    let bake = releases.job("bake catalog v2 --for 10m", None);
    bake.wait_for_stderr("v2 baking at 100%");

    for (code, line) in [
        (1, "canary catalog v1"),
        (3, "canary catalog v1 --redeploy --no-wait"),
        (3, "canary catalog v3 --no-wait"),
        (3, "canary catalog v3 --dry-run"),
    ] {
        let error = releases.expect(code, line).stderr;
        assert_contains_in_order(&error, &["`trimtab rollback catalog v2`"]);
        assert!(!error.contains("--force"), "{error}");
    }

    for _ in 0..2 {
        releases.expect(0, "rollback catalog");
        assert_eq!(releases.weights("catalog"), only("v1"));
    }
}

/// Returns a service whose v2 is in its second bake, which outlives the job that started it.
fn second_bake() -> Releases {
    let releases = Releases::new(&["catalog"]);
    releases.expect(0, "switch catalog v2");
    let bake = releases.job("bake catalog v2 --for 10m --if-no-data continue", None);
    bake.wait_for_stderr("v2 baking at 100%");
    releases
}

#[test]
fn canary_waits_for_the_second_bake_however_it_ends() {
    for (skip, control) in [
        ("rollout promote catalog v2", "v2"),
        ("rollback catalog v2", "v1"),
    ] {
        let releases = second_bake();
        let canary = releases.job("canary catalog v3 --share 25%", None);
        canary.wait_for_stderr(&format!("`trimtab {skip}`"));
        assert_eq!(releases.weights("catalog"), only("v2"));

        releases.expect(0, skip);
        canary.expect(0);
        assert_eq!(
            releases.weights("catalog"),
            json!({control: 7_500, "v3": 2_500})
        );
    }
}

#[test]
fn canary_stops_waiting_at_its_timeout_or_when_the_bake_is_paused() {
    let releases = second_bake();
    let error = releases
        .expect(3, "canary catalog v3 --wait --timeout 5s")
        .stderr;
    assert_contains_in_order(&error, &["waiting for a bake", "timed out"]);

    let canary = releases.job("canary catalog v3", None);
    canary.wait_for_stderr("waiting for a bake");
    releases.expect(0, "rollout pause catalog v2");
    assert_contains_in_order(&canary.expect(3).stderr, &["held or paused"]);

    let error = releases.expect(3, "canary catalog v3 --wait").stderr;
    assert!(!error.contains("waiting for a bake"), "{error}");
}

#[test]
fn only_one_of_two_waiting_jobs_deploys() {
    let releases = second_bake();
    let _v4 = releases.install("v4", "v4");
    let jobs = ["v3", "v4"].map(|release| {
        let job = releases.job(&format!("canary catalog {release}"), None);
        job.wait_for_stderr("waiting for a bake");
        job
    });

    releases.expect(0, "rollout promote catalog v2");
    let mut codes = jobs.map(|mut job| job.process.wait().code());
    codes.sort();
    assert_eq!(codes, [Some(0), Some(3)]);
}

#[test]
fn alternating_names_can_always_be_rolled_back() {
    let releases = Releases::new(&["catalog"]);
    for (new, old) in [("v2", "v1"), ("v1", "v2"), ("v2", "v1")] {
        let switch = format!("switch catalog {new} --redeploy");
        releases.expect(0, &switch);
        releases.expect(0, "rollback catalog");
        assert_eq!(releases.weights("catalog"), only(old));
        releases.expect(0, &switch);
    }
}

#[test]
fn new_build_on_the_idle_color_is_undone_by_following_the_hint() {
    let releases = Releases::new(&["catalog"]);
    let revision = &releases.json("switch catalog v2")["revision"];
    releases.expect(0, "switch catalog v1");

    let restore = format!("rollback catalog --to {revision}");
    let choices = [
        "If v2 is at fault",
        "trimtab rollback catalog v2",
        "If v1 is at fault",
        &restore,
    ];
    assert_contains_in_order(&releases.expect(1, "rollback catalog").stderr, &choices);
    assert_contains_in_order(&releases.expect(0, "status catalog").stdout, &choices);

    releases.expect(0, &restore);
    assert_eq!(releases.weights("catalog"), only("v2"));
}

#[test]
fn rollback_to_a_small_release_needs_force_while_few_requests_fail() {
    let mut releases = Releases::new(&["catalog"]);
    releases.expect(0, "switch catalog v2");
    for id in ["b", "c", "d"] {
        releases.instances.push(releases.install("v2", id));
    }
    let _caller = Caller::start(&releases, &["catalog"], Faults::default());
    wait_until("the error rate is known", || {
        let preview = releases.registry.run(&["rollback", "catalog", "--dry-run"]);
        (preview.code == Some(3)).then_some(())
    });

    let hints = [
        "Scale up catalog v1",
        "75% of requests could fail, compared with 0% now",
        "`trimtab shift catalog v1=25 v2=75`",
        "--force",
    ];
    assert_contains_in_order(&releases.expect(3, "rollback catalog").stderr, &hints);
    let status = releases.expect(0, "status catalog").stdout;
    assert!(!status.contains("trimtab rollback"), "{status}");

    releases.expect(0, "rollback catalog --force --no-wait");
    assert_eq!(releases.weights("catalog"), only("v1"));
}

#[test]
fn status_shows_an_unattended_canary_and_its_rollback_target() {
    let releases = Releases::new(&["catalog"]);
    releases.expect(0, "canary catalog v2 --share 25%");

    let lines = [
        "deploy: v2 is at 25%",
        "Nothing is analyzing it",
        "To analyze it: trimtab bake catalog v2",
        "To roll back to v1: trimtab rollback catalog v2",
    ];
    assert_contains_in_order(&releases.expect(0, "status catalog").stdout, &lines);
}

#[test]
fn teardown_of_old_releases_keeps_the_rollback_target() {
    let releases = Releases::new(&["catalog"]);
    releases.expect(0, "switch catalog v2");
    releases.expect(0, "switch catalog v3");

    assert_eq!(
        releases.json("teardown catalog --old")["groups"],
        json!(["v1"])
    );
}

#[test]
fn switch_suggests_a_lower_minimum_when_both_releases_have_shrunk() {
    let releases = Releases::new(&["catalog"]);
    let machine = [releases.install("v1", "old"), releases.install("v2", "new")];
    releases.expect(0, "canary catalog v2 --share 25%");
    for instance in machine {
        instance.terminate();
    }

    let error = releases.expect(1, "switch catalog v2").stderr;
    assert_contains_in_order(&error, &["had 200 before", "has shrunk too", "--min-ready"]);
    releases.expect(0, "switch catalog v2 --min-ready 1");
}

#[test]
fn invalid_name_or_duration_is_rejected_up_front() {
    let releases = Releases::new(&[]);
    releases.expect(2, "wait catalog 1.4.2+build.7");

    for time in ["500ms", "999d"] {
        let error = releases
            .expect(2, &format!("bake catalog v2 --for {time}"))
            .stderr;
        assert_contains_in_order(&error, &["--for"]);
    }
}
