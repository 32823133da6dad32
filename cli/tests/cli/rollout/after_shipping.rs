//! The leader still judges a release after it has shipped.

use super::caller::{Caller, Faults};
use super::{Releases, assert_says, only, words};

#[test]
fn release_that_fails_after_it_has_shipped_is_rolled_back() {
    let (services, status) = (&["catalog"], words("rollout status catalog"));
    let releases = Releases::of(services);
    let until = |state: &str| {
        let registry = &releases.registry;
        registry.until(&status, |status| status["rollout"]["state"] == state);
    };
    let healthy = Caller::start(&releases, services, Faults::default());
    let plan = "--steps 50%,90% --step-time 1s --bake 3s";
    releases.expect(0, &format!("rollout start catalog v2 {plan}"));
    until("done");

    let faults = Faults {
        failed_percent: 30,
        ..Faults::default()
    };
    let _failing = Caller::start(&releases, services, faults);
    drop(healthy);
    until("rolled_back");
    assert_eq!(releases.weights("catalog"), only("v1"));
    let history = releases.json("history catalog").to_string();
    assert_says(&history, &["a step back: with v2 at 100%"]);
}
