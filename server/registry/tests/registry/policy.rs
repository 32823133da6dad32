//! Tests for changing and validating a route's policy.

use trimtab_registry::history::ChangeKind;
use trimtab_registry::outcome::Effect;
use trimtab_registry::policy::{
    BaseEjection, ConsecutiveFailures, EjectedPercent, RoutePolicy, SlowStart, SubsetSize,
};

use crate::world::*;

fn current_policy(world: &World) -> RoutePolicy {
    world.registry.view(&service("s")).unwrap().route.policy
}

#[test]
fn policy_change_keeps_weights_and_can_be_undone() {
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    world
        .shift(weights(&[("v1", 9_000), ("v2", 1_000)]))
        .unwrap();

    let routed = world.routed(&policy("s", full_policy())).unwrap();
    assert_eq!(routed.effect, Effect::Changed);
    assert_eq!(routed.changes[0].kind, ChangeKind::Policy);
    assert_eq!(world.weights("s"), "v1=9000 v2=1000");
    assert_eq!(current_policy(&world), full_policy());

    let again = world.routed(&policy("s", full_policy())).unwrap();
    assert_eq!(again.effect, Effect::Unchanged);

    world.restore_previous_route().unwrap();
    assert_eq!(current_policy(&world), RoutePolicy::default());
    assert_eq!(world.weights("s"), "v1=9000 v2=1000");
}

#[test]
fn policy_can_change_without_ready_instances() {
    let mut world = World::with(&[("v1", 1)]);
    let lease = world.lease("s", "v1-0");
    world.apply(&suspect(vec![lease])).unwrap();
    let routed = world.routed(&policy("s", full_policy())).unwrap();
    assert_eq!(routed.effect, Effect::Changed);
    assert_eq!(
        routed.warnings.len(),
        1,
        "should warn that no instance is ready"
    );
}

#[test]
fn policy_values_are_range_checked() {
    assert!(SubsetSize::new("subset_size", 0).is_ok());
    assert!(SubsetSize::new("subset_size", 10_000).is_ok());
    assert!(SlowStart::from_millis("slow_start", 3_600_000).is_ok());
    assert!(EjectedPercent::new("max_ejected_percent", 0).is_err());
    assert!(ConsecutiveFailures::new("consecutive_failures", 0).is_err());
    assert!(BaseEjection::from_millis("base_ejection", 0).is_err());
    let rejected = SlowStart::from_millis("policy.slow_start", u64::MAX).unwrap_err();
    assert!(
        rejected
            .to_string()
            .starts_with("policy.slow_start must be between 0 ms and 1 h (got ")
    );
    let rejected = SubsetSize::new("policy.subset_size", 10_001).unwrap_err();
    assert_eq!(
        rejected.to_string(),
        "policy.subset_size must be between 0 and 10000 (got \"10001\")"
    );
}
