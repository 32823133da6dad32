//! Tests that `trimtab bake` acts on its verdict and uses the same exit codes as a rollout.

use serde_json::json;
use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::wait_until;

use super::caller::{Caller, Faults};
use super::{HELD, ROLLED_BACK, Releases, assert_contains_in_order, only};

const CATALOG: &[&str] = &["catalog"];

/// Bakes v2 at 20%, asserts the exit code, and returns its stdout followed by its status.
#[track_caller]
fn bake_with(faults: Faults, code: i32) -> String {
    let releases = Releases::new(CATALOG);
    let _caller = Caller::start(&releases, CATALOG, faults);
    releases.expect(0, "canary catalog v2 --share 20% --wait");

    let done = releases.expect(code, "bake catalog v2 --for 6s");
    let weights = match code {
        ROLLED_BACK => only("v1"),
        _ => json!({"v1": 8_000, "v2": 2_000}),
    };
    assert_eq!(releases.weights("catalog"), weights);
    done.stdout + &releases.expect(0, "rollout status catalog").stdout
}

#[test]
fn healthy_release_passes() {
    let printed = bake_with(Faults::default(), 0);
    let output = [
        "catalog v2 passed at 20%",
        "Not checked:",
        "v2 has 20% of traffic",
        "pass: error-rate",
    ];
    assert_contains_in_order(&printed, &output);
}

#[test]
fn failing_release_is_rolled_back() {
    let faults = Faults {
        failed_percent: 30,
        ..Faults::default()
    };
    let output = [
        "catalog v2 rolled back at 20%",
        "v2 has an error rate of 30.0%",
        "All traffic went back to v1",
        "trimtab teardown catalog v2",
        "error-rate fail",
    ];
    assert_contains_in_order(&bake_with(faults, ROLLED_BACK), &output);
}

#[test]
fn verdict_mentions_an_outage_that_affects_both_releases() {
    let releases = Releases::new(CATALOG);
    releases.expect(0, "canary catalog v2 --share 20%");
    let faults = Faults {
        failed_percent: 40,
        control_failed_percent: 40,
        ..Faults::default()
    };
    let _caller = Caller::start(&releases, CATALOG, faults);
    wait_until("the alarm", || {
        let status = releases.expect(0, "status catalog").stdout;
        status.contains("[high_error_rate]").then_some(())
    });

    let done = releases.expect(0, "bake catalog v2 --for 6s");
    assert!(
        done.stdout
            .starts_with("Every release of catalog is failing\n"),
        "{}",
        done.stdout
    );
    let verdict = [
        "v2 was not analyzed",
        "requests to catalog failed",
        "could hide a regression in v2",
        "Look for a shared dependency",
    ];
    assert_contains_in_order(&done.stdout, &verdict);

    // The alarm points at the change that came before it.
    releases.expect(0, "canary catalog v2 --share 10%");
    let status = releases.expect(0, "status catalog").stdout;
    assert_contains_in_order(&status, &["catalog changed to v1 80%, v2 20%"]);
}

#[test]
fn hotfix_for_a_failing_release_passes() {
    let faults = Faults {
        control_failed_percent: 30,
        ..Faults::default()
    };
    let printed = bake_with(faults, 0);
    assert_contains_in_order(&printed, &["Rolling back may be unsafe"]);
    assert!(!printed.contains("trimtab rollback"), "{printed}");
}

#[test]
fn rollback_to_a_failing_release_warns() {
    let releases = Releases::new(CATALOG);
    releases.expect(0, "canary catalog v2 --share 20%");
    let faults = Faults {
        control_failed_percent: 30,
        ..Faults::default()
    };
    let _caller = Caller::start(&releases, CATALOG, faults);

    wait_until("the warning", || {
        let planned = releases.expect(0, "rollback catalog v2 --dry-run");
        planned
            .stderr
            .contains("this could make things worse: v1 has an error rate of")
            .then_some(())
    });
}

#[test]
fn failed_bake_blocks_teardown_even_without_alarm() {
    let releases = Releases::new(CATALOG);
    releases.expect(0, "canary catalog v2 --share 20%");
    let faults = Faults {
        failed_percent: 1,
        ..Faults::default()
    };
    let _caller = Caller::start(&releases, CATALOG, faults);
    releases.expect(HELD, "bake catalog v2 --for 30s --report-only");
    releases.expect_error(1, "rejected", "switch catalog v2");

    releases.expect(0, "switch catalog v2 --force");
    let rejected = releases.expect(1, "teardown catalog v1 --dry-run");
    assert_contains_in_order(&rejected.stderr, &["v2 didn't pass its latest bake"]);
}

#[test]
fn held_bake_warns_against_rolling_back_to_a_shrunken_release() {
    let releases = Releases::new(CATALOG);
    let address = unused_address().to_string();
    let old_machine = releases.registry.register("catalog", "v1", "old", &address);
    releases.expect(0, "canary catalog v2 --share 50%");
    old_machine.terminate();

    let held = releases.expect(HELD, "bake catalog v2 --for 1s");
    let timed_out = releases.expect(HELD, "bake catalog v2 --for 10m --restart --timeout 2s");
    for done in [held, timed_out] {
        let printed = done.stdout + &done.stderr;
        let advice = [
            "Scale up catalog v1 before rolling back",
            "roll back anyway",
        ];
        assert_contains_in_order(&printed, &advice);
        assert_eq!(printed.matches("trimtab rollback").count(), 1, "{printed}");
        assert!(!printed.contains("rollout abort"), "{printed}");
    }
}

#[test]
fn held_alarm_gives_the_same_advice_as_the_verdict() {
    let releases = Releases::new(CATALOG);
    let address = unused_address().to_string();
    let old_machine = releases.registry.register("catalog", "v1", "old", &address);
    releases.expect(0, "canary catalog v2 --share 50%");
    old_machine.terminate();
    let faults = Faults {
        failed_percent: 30,
        ..Faults::default()
    };
    let _caller = Caller::start(&releases, CATALOG, faults);
    releases.expect(HELD, "bake catalog v2 --for 30s --report-only");

    let best = &releases.rollout()["status"]["actions"][0];
    assert_contains_in_order(&best["advice"].to_string(), &["Scale up catalog v1"]);
    let status = releases.json("status catalog");
    for kind in ["rollout_held", "release_high_error_rate"] {
        let mut alarms = status["alarms"].as_array().unwrap().iter();
        let alarm = alarms.find(|alarm| alarm["kind"] == kind).unwrap();
        assert_eq!(
            [&alarm["advice"], &alarm["action"]],
            [&best["advice"], &best["action"]]
        );
    }
}

#[test]
fn advice_to_continue_without_data_works_as_printed() {
    let options = "--threshold latency=1.5x --ignore success-rate:/shop.Cart/Get --allow-bypass";
    for start in [
        "bake catalog v2 --for 2s --report-only",
        "rollout start catalog v2 --steps 10%,50% --step-time 1s --bake 2s --teardown-after 1h \
         --wait",
    ] {
        let releases = Releases::new(CATALOG);
        releases.expect(0, "canary catalog v2");
        releases.expect(HELD, &format!("{start} {options}"));
        let held = releases.rollout();

        // These tests don't use a shell.
        let line = held["status"]["actions"][0]["action"]["command"]
            .as_str()
            .unwrap();
        releases.expect(0, &line.strip_prefix("trimtab ").unwrap().replace('\'', ""));

        let mut plan = held["plan"].clone();
        plan["if_no_data"] = json!("continue");
        assert_eq!(releases.rollout()["plan"], plan);
    }
}

#[test]
fn release_without_traffic_does_not_pass() {
    let releases = Releases::new(CATALOG);
    let rejected = releases.expect(1, "bake catalog v2 --for 1s");
    assert_contains_in_order(&rejected.stderr, &["v2 receives no traffic"]);

    releases.expect(0, "canary catalog v2");
    releases.expect(HELD, "bake catalog v2 --for 1s");
    let joined = releases.expect(HELD, "bake catalog v2 --for 1s --if-no-data continue");
    assert_contains_in_order(&joined.stderr, &["--restart"]);
    releases.expect(
        0,
        "bake catalog v2 --for 1s --if-no-data continue --restart",
    );
}

#[test]
fn fully_switched_release_is_not_its_own_baseline() {
    let releases = Releases::new(CATALOG);
    releases.expect(0, "switch catalog v2");
    let _caller = Caller::start(&releases, CATALOG, Faults::default());

    let done = releases.expect(HELD, "bake catalog v2 --for 6s");
    assert_contains_in_order(&done.stdout, &["no baseline from the previous release"]);
    releases.expect_error(1, "rejected", "teardown catalog --replaced-by v2");
}

#[test]
fn moving_traffic_away_is_not_blocked_and_ends_the_bake() {
    let releases = Releases::new(CATALOG);
    for change in ["shift catalog v1=90 v2=10", "rollback catalog v2"] {
        releases.expect(0, "canary catalog v2 --share 20% --force");
        let job = releases.job("bake catalog v2 --for 10m --output json", None);
        job.wait_for_stderr("v2 baking at 20%");

        releases.expect(0, change);
        job.expect(ROLLED_BACK);
    }
    assert_eq!(releases.weights("catalog"), only("v1"));
}

#[test]
fn bake_with_different_options_waits_for_running_bake() {
    let releases = Releases::new(CATALOG);
    releases.expect(0, "canary catalog v2 --share 20%");
    let first = releases.job("bake catalog v2 --for 10m --ignore latency", None);
    first.wait_for_stderr("v2 baking at 20%");
    let second = releases.job("bake catalog v2 --for 1s", None);
    second.wait_for_stderr("has different options");

    releases.expect(0, "rollout promote catalog v2");
    first.expect(0);
    second.expect(HELD);
}

#[test]
fn teardown_removes_every_replaced_release_after_the_switch() {
    let releases = Releases::new(CATALOG);
    releases.expect(0, "shift catalog v1=50 v2=50");
    releases.expect(0, "canary catalog v3 --share 20%");
    releases.expect_error(1, "rejected", "teardown catalog --replaced-by v3");

    releases.expect(0, "switch catalog v3");
    for groups in [json!(["v1", "v2"]), json!([])] {
        assert_eq!(
            releases.json("teardown catalog --replaced-by v3 --wait")["groups"],
            groups
        );
    }
}
