//! Tests that the leader keeps analyzing a release after its rollout completes.

use super::caller::{Caller, Faults};
use super::{Releases, assert_contains_in_order, only, split_args};

#[test]
fn release_that_fails_after_completion_is_rolled_back() {
    let (services, status) = (&["catalog"], split_args("rollout status catalog"));
    let releases = Releases::new(services);
    let until = |state: &str| {
        let registry = &releases.registry;
        registry.until(&status, |status| status["rollout"]["state"] == state);
    };
    let healthy = Caller::start(&releases, services, Faults::default());
    // A baseline normally takes three minutes, which these short steps scale down to 36 s.
    let plan = "--steps 50%,90% --step-time 1s --bake 37s";
    releases.expect(0, &format!("rollout start catalog v2 {plan}"));
    releases.registry.until(&status, |status| {
        status["rollout"]["step_elapsed_ms"].as_f64() > Some(20_000.0)
    });
    until("completed");

    let faults = Faults {
        failed_percent: 30,
        ..Faults::default()
    };
    let _failing = Caller::start(&releases, services, faults);
    drop(healthy);
    until("rolled_back");
    assert_eq!(releases.weights("catalog"), only("v1"));
    let history = releases.json("history catalog").to_string();
    assert_contains_in_order(&history, &["stepped back: with v2 at 100%"]);

    // A manual rollback after the automatic one is a no-op, and must not suggest the dark v3.
    let repeated = releases.expect(0, "rollback catalog");
    assert_contains_in_order(&repeated.stderr, &["nothing to change"]);
    assert!(!repeated.stderr.contains("v3"), "{}", repeated.stderr);
}
