//! Releases whose harm no comparison of failed calls shows, with real servers and a real caller.

use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;
use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::wait_at_most;
use trimtab_tests::process::Process;

use super::{HELD, ROLLED_BACK, Releases, assert_says, only, words};
use crate::process::{Registry, TRIMTAB, trimtab};

/// All processes share the cores, so their latencies say nothing.
const START: &str = "rollout start catalog v2 --step-time 1s --ignore latency";

/// A minute of the default plan takes 12 seconds here, and some cases need several.
const ANSWER_WITHIN: Duration = Duration::from_secs(200);

/// Starts three instances of each group, and then a caller.
fn serving(groups: &[&str]) -> (Releases, Process) {
    let mut releases = Releases {
        registry: Registry::start(),
        instances: Vec::new(),
    };
    for group in groups {
        let server = format!("demo server catalog {group} {group} --instances 3");
        releases
            .instances
            .push(releases.registry.start_command(&words(&server)));
        releases.expect(0, &format!("wait catalog {group} --ready 3 --timeout 1m"));
    }
    let caller = releases
        .registry
        .start_command(&words("demo caller catalog --rate 100"));
    releases.registry.until(&["status", "catalog"], |status| {
        status["totals"]["calls"].as_u64() > Some(400)
    });
    (releases, caller)
}

fn until(releases: &Releases, mut is_wanted: impl FnMut(&Value) -> bool) {
    let reached = wait_at_most(ANSWER_WITHIN, || {
        std::thread::sleep(Duration::from_millis(200));
        is_wanted(&releases.rollout()).then_some(())
    });
    assert!(reached.is_some(), "{:#}", releases.rollout());
}

#[test]
fn release_that_crashes_its_caller_does_not_ship() {
    let (releases, mut caller) = serving(&["v1", "v2"]);
    releases.expect(
        0,
        "rollout start catalog v2 --steps 50%,90% --step-time 10s --bake 15s",
    );
    releases.expect(0, "rollout promote catalog");
    releases.instances[1].send_line("--fail 100%");
    until(&releases, |rollout| {
        rollout["message"].as_str().unwrap().contains("v2 failed")
    });
    caller.kill();
    until(&releases, |rollout| rollout["state"] != "progressing");
    let held = releases.expect(HELD, "rollout wait catalog");
    assert_says(
        &held.stdout,
        &[
            "HELD at 90%",
            "v2 failed",
            "calls waits",
            "callers reported",
        ],
    );
}

#[test]
fn release_that_overloads_a_shared_database_steps_back_and_is_held() {
    let (releases, _caller) = serving(&["v1", "v2"]);
    releases.expect(
        0,
        &format!("{START} --steps 25%,50% --bake 1m --pause-at 25%"),
    );
    // The history may not have the first calls yet. Then these give the usual figures.
    until(&releases, |rollout| {
        let calls = rollout["targets"][0]["analysis"]["control_calls"].as_u64();
        rollout["state"] == "paused" && calls > Some(300)
    });
    releases.expect(0, "rollout resume catalog");
    let mut is_overloaded = false;
    until(&releases, |rollout| {
        if is_overloaded != (rollout["step"] == 1) {
            is_overloaded = !is_overloaded;
            let faults = if is_overloaded { "--fail 10%" } else { "" };
            releases
                .instances
                .iter()
                .for_each(|servers| servers.send_line(faults));
        }
        rollout["state"] != "progressing"
    });
    let held = releases.expect(HELD, "rollout wait catalog");
    assert_says(
        &held.stdout,
        &["HELD at 25%", "with v2 at 50%", "got worse 2 times"],
    );
}

#[test]
fn release_that_fails_after_it_has_shipped_is_rolled_back() {
    let (releases, _caller) = serving(&["v1", "v2"]);
    releases.expect(
        0,
        &format!("{START} --steps 50%,90% --bake 10s --teardown-after 30m"),
    );
    until(&releases, |rollout| rollout["state"] == "done");
    releases.instances[1].send_line("--fail 30%");
    until(&releases, |rollout| rollout["state"] == "rolled_back");
    assert_eq!(releases.weights("catalog"), only("v1"));
    let history = releases.json("history catalog").to_string();
    assert_says(&history, &["a step back: with v2 at 100%"]);
}

#[test]
fn crash_loop_is_rolled_back_with_its_exit_code() {
    let (releases, _caller) = serving(&["v1"]);
    let (address, endpoint) = (unused_address(), &releases.registry.endpoint);
    let supervise = |seconds: u32| {
        let run =
            format!("run --service catalog --group v2 --address {address} -e {endpoint} -- sh -c");
        let program = format!(
            "sleep {seconds} | {TRIMTAB} demo server catalog v2 a --listen {address} --no-register; exit 3"
        );
        let mut run = trimtab(&words(&run));
        run.arg(program).stderr(Stdio::null());
        Process::start_with_lines("run", run)
    };
    let mut instance = supervise(300);
    releases.expect(0, "wait catalog v2 --timeout 1m");
    releases.expect(0, "rollout start catalog v2 --ignore failures");
    instance.terminate();
    instance = supervise(2);
    until(&releases, |rollout| {
        if instance.status().is_some() {
            instance = supervise(2);
        }
        rollout["state"] == "rolled_back"
    });
    let ended = releases.expect(ROLLED_BACK, "rollout wait catalog");
    assert_says(
        &ended.stdout,
        &[
            "times without a drain",
            "last exit code was 3",
            "restarts REJECTS",
        ],
    );
}
