//! Tests for group teardown and its guards.

use trimtab_registry::event::Event;
use trimtab_registry::instance::Status;
use trimtab_registry::outcome::Outcome;
use trimtab_registry::rejection::{Missing, Rejection, RollbackBlocked};

use crate::rollback::rollback_blocked;
use crate::world::*;

fn retiring_count(outcome: Result<Outcome, Rejection>) -> u32 {
    match outcome {
        Ok(Outcome::TornDown { instances, .. }) => instances,
        other => panic!("{other:?}"),
    }
}

#[test]
fn group_is_removed_with_its_last_instance() {
    let mut world = World::with(&[("v1", 2), ("v2", 2)]);
    world.shift(switch("v2")).unwrap();
    assert_eq!(
        retiring_count(world.apply(&teardown("s", "v1", change()))),
        2
    );
    let retiring = Event::GroupRetiring {
        service: service("s"),
        group: group("v1"),
    };
    let leaving = |id| Event::LeaseLeaving {
        key: world.lease("s", id),
        leaving: true,
    };
    let changed = Event::ServiceChanged(service("s"));
    assert_eq!(
        world.events,
        vec![leaving("v1-0"), leaving("v1-1"), retiring, changed]
    );
    assert_eq!(world.groups("s"), "v1:RETIRING v2:ACTIVE");
    assert_eq!(
        world.status("s", "v1-0"),
        Some(Status::Ready),
        "the instance must be ready until it drains"
    );

    // Repeating the teardown returns the same result.
    assert_eq!(
        retiring_count(world.apply(&teardown("s", "v1", change()))),
        2
    );
    assert!(world.events.is_empty());

    let rejection = world.rejected(&register("s", "v1", "late"));
    assert!(matches!(rejection, Rejection::GroupRetiring { .. }));
    for id in ["v1-0", "v1-1"] {
        let lease = world.lease("s", id);
        world.apply(&deregister(lease)).unwrap();
    }
    assert_eq!(world.groups("s"), "v2:ACTIVE");
    let rejection = world.rejected(&teardown("s", "v1", change()));
    assert!(matches!(
        rejection,
        Rejection::NotFound(Missing::Group { .. })
    ));
}

#[test]
fn empty_group_is_removed_immediately() {
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    world.shift(switch("v2")).unwrap();
    let lease = world.lease("s", "v1-0");
    world.apply(&deregister(lease)).unwrap();
    assert_eq!(world.groups("s"), "v1:STANDBY v2:ACTIVE");
    assert_eq!(
        retiring_count(world.apply(&teardown("s", "v1", change()))),
        0
    );
    assert_eq!(world.groups("s"), "v2:ACTIVE");
    assert_eq!(world.events, vec![Event::ServiceChanged(service("s"))]);
}

#[test]
fn group_with_weight_cannot_be_torn_down() {
    let mut world = World::with(&[("v1", 2), ("v2", 2)]);
    world.shift(canary("v2", 1_250)).unwrap();
    for change in [change(), forced()] {
        let rejection = world.rejected(&teardown("s", "v2", change));
        assert_eq!(
            rejection.to_string(),
            "s v2 still receives 12.5% of traffic; shift its traffic to another group first"
        );
    }
}

#[test]
fn tearing_down_the_only_group_requires_force_and_removes_the_service() {
    let mut world = World::with(&[("v1", 1)]);
    let rejection = world.rejected(&teardown("s", "v1", change()));
    assert!(
        matches!(rejection, Rejection::GroupHasWeight { only: true, .. }),
        "{rejection}"
    );

    assert_eq!(
        retiring_count(world.apply(&teardown("s", "v1", forced()))),
        1
    );
    let at = world.registry.applied().revision();
    assert!(
        world
            .events
            .contains(&Event::ServiceEnded(service("s"), at))
    );
    assert_eq!(world.registry.view(&service("s")), None);
    let rejection = world.rejected(&shift(vec![to("s", switch("v1"))], forced()));
    assert!(matches!(
        rejection,
        Rejection::NotFound(Missing::Service(_))
    ));

    let lease = world.lease("s", "v1-0");
    world.apply(&deregister(lease.clone())).unwrap();
    assert_eq!(world.events, vec![Event::LeaseEnded { key: lease }]);
    assert_eq!(world.registry.services().len(), 0);
}

#[test]
fn removed_service_can_be_registered_again() {
    let mut world = World::with(&[("v1", 1)]);
    world.apply(&teardown("s", "v1", forced())).unwrap();
    world.register("s", "v2", "new");
    assert_eq!(world.weights("s"), "v2=10000");
    assert_eq!(world.groups("s"), "v1:RETIRING v2:ACTIVE");
    let (cause, _) = rollback_blocked(world.rejected(&rollback("s", Undo::Group(None))));
    assert_eq!(cause, RollbackBlocked::NoDeploy(service("s")));
}

#[test]
fn empty_service_is_removed_immediately() {
    let mut world = World::with(&[("v1", 1)]);
    let lease = world.lease("s", "v1-0");
    world.apply(&deregister(lease)).unwrap();
    assert_eq!(
        world.groups("s"),
        "v1:ACTIVE",
        "the service must keep its name and route"
    );
    assert_eq!(
        retiring_count(world.apply(&teardown("s", "v1", forced()))),
        0
    );
    assert_eq!(world.registry.services().len(), 0);
}
