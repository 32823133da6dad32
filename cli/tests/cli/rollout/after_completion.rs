//! Tests that the leader keeps analyzing a release after its rollout completes.

use serde_json::Value;

use super::caller::{Caller, Faults};
use super::{Releases, assert_contains_in_order, only};

const SERVICES: &[&str] = &["catalog"];

/// Completes a rollout of v2 with healthy traffic, and returns the caller that sends it.
fn ship(releases: &Releases, flags: &str) -> Caller {
    let healthy = Caller::start(releases, SERVICES, Faults::default());
    // A baseline normally takes three minutes, which these short steps scale down to 36 s.
    let plan = "--steps 50%,90% --step-time 1s --bake 37s";
    releases.expect(0, &format!("rollout start catalog v2 {plan} {flags}"));
    until(releases, |status| {
        status["rollout"]["step_elapsed_ms"].as_f64() > Some(20_000.0)
    });
    until(releases, |status| status["rollout"]["state"] == "completed");
    healthy
}

fn until(releases: &Releases, condition: impl Fn(&Value) -> bool) -> Value {
    releases.registry.until(&["status", "catalog"], condition)
}

/// Starts a caller that reports these error rates for v2 and v1, in percent.
fn fail(releases: &Releases, failed_percent: u32, control_failed_percent: u32) -> Caller {
    let faults = Faults {
        failed_percent,
        control_failed_percent,
        ..Faults::default()
    };
    Caller::start(releases, SERVICES, faults)
}

fn error_alarm(status: &Value) -> &Value {
    let mut alarms = status["alarms"].as_array().unwrap().iter();
    let alarm = alarms.find(|alarm| alarm["kind"] == "high_error_rate");
    alarm.unwrap_or(&Value::Null)
}

#[test]
fn status_explains_a_failing_release_and_offers_a_rollback() {
    let releases = Releases::new(SERVICES);
    // `--report-only` keeps the rollout at 100% for as long as the test needs.
    let healthy = ship(&releases, "--report-only");
    let _failing = fail(&releases, 30, 0);
    drop(healthy);

    let reason = "because --report-only is set";
    until(&releases, |status| {
        status["rollout"]["message"].to_string().contains(reason)
    });
    let printed = releases.expect(0, "status catalog").stdout;
    let expected = ["v2 completed", reason, "trimtab rollback catalog v2"];
    assert_contains_in_order(&printed, &expected);
    assert!(!printed.contains("no regression"), "{printed}");
}

#[test]
fn alarm_offers_no_rollback_to_a_release_that_did_worse() {
    let releases = Releases::new(SERVICES);
    let healthy = ship(&releases, "");
    let failing = fail(&releases, 10, 60);
    drop(healthy);
    until(&releases, |status| {
        status["rollout"]["state"] != "completed"
    });
    until(&releases, |status| {
        status["rollout"]["state"] == "completed"
    });

    let _failing = fail(&releases, 100, 60);
    drop(failing);
    let status = until(&releases, |status| {
        let advice = error_alarm(status)["advice"].to_string();
        advice.contains("Rolling back may be unsafe")
    });
    assert_eq!(error_alarm(&status)["action"], Value::Null);
}

#[test]
fn release_that_fails_after_completion_is_rolled_back() {
    let releases = Releases::new(SERVICES);
    let healthy = ship(&releases, "");
    let _failing = fail(&releases, 30, 0);
    drop(healthy);
    until(&releases, |status| {
        status["rollout"]["state"] == "rolled_back"
    });
    assert_eq!(releases.weights("catalog"), only("v1"));
    let history = releases.json("history catalog").to_string();
    assert_contains_in_order(&history, &[r#""kind":"step_back""#, "with v2 at 100%"]);
    assert_eq!(history.matches(r#""kind":"rollback""#).count(), 1);

    // A manual rollback after the automatic one is a no-op, and must not suggest the dark v3.
    let repeated = releases.expect(0, "rollback catalog");
    assert_contains_in_order(&repeated.stderr, &["nothing to change"]);
    assert!(!repeated.stderr.contains("v3"), "{}", repeated.stderr);
}
