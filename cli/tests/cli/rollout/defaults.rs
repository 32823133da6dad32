//! Tests plan flags and default behavior, which must be the same with or without a terminal.

use serde_json::json;

use super::caller::{Caller, Faults};
use super::{Releases, TIMED_PLAN, assert_contains_in_order, only};

const CATALOG: &[&str] = &["catalog"];

#[test]
fn commands_wait_without_a_terminal() {
    let releases = Releases::new(CATALOG);
    let start = format!("rollout start catalog v2 {TIMED_PLAN}");
    assert_contains_in_order(
        &releases.job(&start, None).expect(0).stdout,
        &["v2 completed"],
    );
    assert_eq!(releases.weights("catalog"), only("v2"));

    let faults = Faults {
        sends_no_acks: true,
        ..Faults::default()
    };
    let _caller = Caller::start(&releases, CATALOG, faults);
    releases
        .job("switch catalog v3 --timeout 5s", None)
        .expect(4);
    releases.job("switch catalog v2 --no-wait", None).expect(0);
}

#[test]
fn default_canary_share_is_at_most_10_percent() {
    let releases = Releases::new(CATALOG);
    releases.expect(0, "canary catalog v2");
    assert_eq!(
        releases.weights("catalog"),
        json!({"v1": 9_000, "v2": 1_000})
    );
}

#[test]
fn steps_may_end_with_100_percent() {
    let releases = Releases::new(CATALOG);
    releases.expect(0, "rollout start catalog v2 --steps 10,50,100");
    let plan = &releases.rollout()["plan"];
    assert_eq!(plan["steps_basis_points"], json!([1_000, 5_000]));
}

#[test]
fn flags_set_steps_and_durations() {
    let releases = Releases::new(CATALOG);
    releases.expect(
        0,
        "rollout start catalog v2 --steps 5,50 --step-time 2m --bake 20m --ignore response-size",
    );

    let plan = &releases.rollout()["plan"];
    assert_eq!(plan["steps_basis_points"], json!([500, 5_000]));
    assert_eq!(plan["step_time_ms"], 120e3);
    assert_eq!(plan["bake_ms"], 1_200e3);
    assert_eq!(
        plan["ignore"],
        json!([{"signal": "response-size", "scope": ""}])
    );
}

#[test]
fn signal_flags_become_typed_plan_rules() {
    let releases = Releases::new(CATALOG);
    let start = "rollout start catalog v2 --threshold latency=1.5x,cpu=+2ms,error-rate=+0.5%,response-size=+9 \
                 --ignore success-rate:/shop.Cart/Get";
    releases.expect(0, start);

    let plan = &releases.rollout()["plan"];
    let thresholds = json!([
        {"signal": "latency", "limit": {"ratio": 1.5}},
        {"signal": "cpu", "limit": {"margin_ms": 2.0}},
        {"signal": "error-rate", "limit": {"margin_percent": 0.5}},
        {"signal": "response-size", "limit": {"margin": 9.0}},
    ]);
    assert_eq!(plan["thresholds"], thresholds);
    assert_eq!(
        plan["ignore"],
        json!([{"signal": "success-rate", "scope": "/shop.Cart/Get"}])
    );
}

#[test]
fn teardown_preserves_rollback_target_while_new_release_fails() {
    let releases = Releases::new(CATALOG);
    releases.expect(0, "switch catalog v2");
    let faults = Faults {
        failed_percent: 30,
        ..Faults::default()
    };
    let _caller = Caller::start(&releases, CATALOG, faults);

    let rejected = releases.expect(1, "teardown catalog v1 --idle-for 1s --wait");
    let output = [
        "30.0% of",
        "requests to catalog failed",
        "trimtab rollback catalog v2",
        "--ignore-alarms",
    ];
    assert_contains_in_order(&rejected.stderr, &output);

    // v3 can be torn down because it isn't a rollback target. v2 still has weight, which
    // `--ignore-alarms` doesn't override.
    releases.expect(0, "teardown catalog v3 --idle-for 1s --wait");
    releases.expect_error(1, "rejected", "teardown catalog v2 --ignore-alarms");
    releases.expect(
        0,
        "teardown catalog v1 --idle-for 1s --wait --ignore-alarms",
    );
}
