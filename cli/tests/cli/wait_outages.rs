//! Tests what commands report if the registry goes down while they wait.

use std::thread;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use trimtab_tests::process::CommandOutput;
use trimtab_tests::registry::Registry;

use crate::changes::{Laggard, registry};

/// How long a command has to receive its first count, which it only shows on a terminal.
const TIME_BEFORE_OUTAGE: Duration = Duration::from_secs(3);

/// Runs a command until it times out, killing the registry partway through.
fn run_into_outage(registry: &Registry, arguments: &[&str]) -> CommandOutput {
    thread::scope(|scope| {
        scope.spawn(|| {
            thread::sleep(TIME_BEFORE_OUTAGE);
            registry.process(1).signal(Signal::KILL);
        });
        registry.run(&[arguments, &["--timeout=8s"]].concat())
    })
}

#[track_caller]
fn assert_last_known(done: &CommandOutput, count: &str) {
    let expected = format!("the registry is unavailable; the last known count was {count} (");
    assert!(done.stderr.contains(&expected), "{}", done.stderr);
}

#[test]
fn ack_count_is_reported_as_last_known() {
    let (registry, _registered) = registry();
    let _laggard = Laggard::watch(&registry.endpoints(), "catalog");
    registry.until(&["status", "catalog"], |status| status["callers"] == 1);

    let switch = ["switch", "catalog", "v42", "--wait", "--output=json"];
    let done = run_into_outage(&registry, &switch);
    assert_eq!(done.code, Some(4), "{}", done.stderr);
    assert_last_known(&done, "0 of 1 callers");
    let error: Value = serde_json::from_str(done.stderr.lines().last().unwrap()).unwrap();
    assert_eq!(error["acks"]["possibly_stale"], true);
}

#[test]
fn ready_count_is_reported_as_last_known() {
    let (registry, _registered) = registry();

    let done = run_into_outage(&registry, &["wait", "catalog", "v42", "--ready=2"]);
    assert_eq!(done.code, Some(3), "{}", done.stderr);
    assert_last_known(&done, "1 ready");
}

#[test]
fn teardown_count_is_reported_as_last_known() {
    let (registry, registered) = registry();
    registry.json(&["switch", "catalog", "v42"]);
    // A frozen instance can't deregister.
    registered[0].signal(Signal::STOP);

    let teardown = ["teardown", "catalog", "v41", "--force", "--wait"];
    let done = run_into_outage(&registry, &teardown);
    assert_eq!(done.code, Some(4), "{}", done.stderr);
    assert_last_known(&done, "1 instance still registered");
}
