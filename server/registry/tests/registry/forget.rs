//! Tests for tracking and forgetting services that have no instances left.

use trimtab_registry::event::Event;
use trimtab_registry::limits::HISTORY_TOTAL_MAX;
use trimtab_registry::outcome::Outcome;
use trimtab_registry::rejection::Rejection;
use trimtab_registry::timestamp::Timestamp;

use crate::world::*;

#[test]
fn group_records_when_its_last_instance_left() {
    let mut world = World::with(&[("v1", 2)]);
    let left_at = |world: &World| {
        let service = world.registry.service(&service("s")).unwrap();
        service.group(&group("v1")).unwrap().left_at
    };
    for (id, expected) in [("v1-0", Timestamp::UNIX_EPOCH), ("v1-1", LEFT_AT)] {
        let lease = world.lease("s", id);
        world.apply(&deregister(lease)).unwrap();
        assert_eq!(left_at(&world), expected);
    }
    world.apply(&register("s", "v1", "back")).unwrap();
    assert_eq!(left_at(&world), Timestamp::UNIX_EPOCH);
}

#[test]
fn only_services_without_instances_can_be_forgotten() {
    let mut world = World::with(&[("v1", 1)]);
    let rejected = world.rejected(&forget(&["s"]));
    assert!(matches!(rejected, Rejection::InUse { instances: 1, .. }));
    let lease = world.lease("s", "v1-0");
    world.apply(&deregister(lease)).unwrap();
    let forgotten = |outcome| match outcome {
        Ok(Outcome::Forgotten { services, .. }) => services,
        other => panic!("{other:?}"),
    };
    assert_eq!(
        forgotten(world.apply(&forget(&["s", "unknown"]))),
        [service("s")]
    );
    assert!(matches!(world.events[..], [Event::ServiceEnded(..)]));
    assert!(world.registry.service(&service("s")).is_none());
    assert_eq!(forgotten(world.apply(&forget(&["s"]))), []);
}

#[test]
fn history_per_service_shrinks_in_large_registries() {
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    for number in 0..20_000 {
        // Distinct IDs give distinct addresses, which avoids a quadratic address conflict check.
        world.register(&format!("s{number}"), "v1", &format!("a{number}"));
    }
    for _ in 0..40 {
        world.redeploy(switch("v2")).unwrap();
        world.shift(switch("v1")).unwrap();
    }
    let kept = world.registry.service(&service("s")).unwrap().history();
    assert_eq!(kept.len(), HISTORY_TOTAL_MAX / 20_001);
}
