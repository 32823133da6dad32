//! Tests for instance registration, status updates and deregistration.

use std::time::Duration;

use trimtab_registry::command::{Adjustment, Command, KnownRoute};
use trimtab_registry::event::Event;
use trimtab_registry::history::{ChangeKind, Provenance};
use trimtab_registry::instance::{DeclaredStatus, Metadata, Status, Ttl};
use trimtab_registry::limits::{GROUPS_MAX, INSTANCES_MAX, SERVICE_METADATA_BYTES_MAX};
use trimtab_registry::outcome::Outcome;
use trimtab_registry::rejection::{Missing, Rejection, RollbackBlocked};
use trimtab_registry::revision::Revision;
use trimtab_registry::route::Weights;
use trimtab_registry::state::Registry;
use trimtab_registry::text::Identity;
use trimtab_registry::timestamp::Timestamp;

use crate::rollback::rollback_blocked;
use crate::world::*;

#[test]
fn first_group_gets_all_traffic_and_later_ones_are_dark() {
    let mut world = World::default();
    world.register("s", "v1", "a");
    assert_eq!(world.weights("s"), "v1=10000");
    world.register("s", "v2", "b");
    assert_eq!(world.weights("s"), "v1=10000");
    assert_eq!(world.groups("s"), "v1:ACTIVE v2:DARK");

    let history: Vec<_> = world
        .registry
        .service(&service("s"))
        .unwrap()
        .history()
        .collect();
    assert_eq!(history.len(), 1);
    assert_eq!(history[0].kind, ChangeKind::Created);
    assert_eq!(history[0].before, None);
    assert_eq!(history[0].revision, Revision(1));
    assert_eq!(history[0].at, Timestamp::from_millis(1_700_000_000_000));
}

#[test]
fn dark_stays_dark_when_the_weighted_group_is_empty() {
    let mut world = World::with(&[("v1", 1)]);
    let lease = world.lease("s", "v1-0");
    world.apply(&deregister(lease)).unwrap();
    world.register("s", "v2", "b");
    assert_eq!(world.weights("s"), "v1=10000");
    assert_eq!(world.groups("s"), "v1:ACTIVE v2:DARK");
}

#[test]
fn churn_does_not_abort_a_registration_but_a_newer_one_does() {
    let mut world = World::with(&[("v1", 1)]);
    let mut delayed = register("s", "v1", "new");
    if let Command::Register(request) = &mut delayed {
        request.started = Some(world.registry.applied().revision());
    }

    for name in ["noisy", "s"] {
        let lease = world.register(name, "v1", "churning");
        world.apply(&deregister(lease)).unwrap();
    }
    world.apply(&delayed).unwrap();

    let rejection = world.rejected(&delayed);
    assert!(matches!(rejection, Rejection::Overtaken { .. }));
}

#[test]
fn delayed_registration_does_not_take_its_successors_address() {
    let mut world = World::with(&[("v1", 1)]);
    let old = spec("v1", "old");
    let mut new = spec("v2", "new");
    new.address = old.address.clone();
    new.process_id = std::num::NonZeroU32::new(2);

    let mut delayed = register_spec("s", old);
    if let Command::Register(request) = &mut delayed {
        request.started = Some(world.registry.applied().revision());
    }
    world.apply(&register_spec("s", new)).unwrap();

    let rejection = world.rejected(&delayed);
    assert!(matches!(rejection, Rejection::Overtaken { .. }));
}

#[test]
fn registration_returns_its_lease_and_events() {
    let mut world = World::default();
    let outcome = world.apply(&register("s", "v1", "a")).unwrap();
    let (revision, lease) = (Revision(1), Revision(1));
    assert_eq!(outcome, Outcome::Registered { revision, lease });
    let key = world.lease("s", "a");
    let granted = |key| Event::LeaseGranted {
        key,
        ttl: Ttl::default(),
        zone: spec("v1", "a").zone,
        leaving: false,
    };
    let changed = Event::ServiceChanged(service("s"));
    assert_eq!(world.events, vec![granted(key.clone()), changed.clone()]);

    world.apply(&register("s", "v1", "a")).unwrap();
    let ended = Event::LeaseEnded { key };
    let key = world.lease("s", "a");
    assert_eq!(key.lease, Revision(2));
    assert_eq!(world.events, vec![ended, granted(key), changed]);
}

#[test]
fn registration_replaces_the_earlier_one_and_keeps_its_drain() {
    let mut world = World::with(&[("v1", 2)]);
    world
        .apply(&adjust("s", "v1-0", Adjustment::Drain(None)))
        .unwrap();

    let mut again = spec("v1", "v1-0");
    again.capacity = capacity(300);
    world.apply(&register_spec("s", again)).unwrap();
    let view = world.registry.view(&service("s")).unwrap();
    assert_eq!(view.instances.len(), 2);
    let instance = &view.instances[0];
    assert_eq!(
        (instance.status(), instance.capacity()),
        (Status::Draining, 300)
    );

    // A drain outlives the lease.
    let lease = world.lease("s", "v1-0");
    world.apply(&deregister(lease)).unwrap();
    world.register("s", "v1", "v1-0");
    let view = world.registry.view(&service("s")).unwrap();
    let instance = &view.instances[0];
    assert_eq!(
        (instance.status(), instance.capacity()),
        (Status::Draining, 100)
    );

    // Registering in a different group clears the drain.
    world.register("s", "v2", "v1-0");
    let view = world.registry.view(&service("s")).unwrap();
    let instance = &view.instances[0];
    assert_eq!(
        (instance.group(), instance.status(), instance.capacity()),
        (&group("v2"), Status::Ready, 100)
    );
    assert_eq!(world.groups("s"), "v1:ACTIVE v2:DARK");
}

#[test]
fn suspect_instance_is_ready_after_it_registers_again() {
    let mut world = World::with(&[("v1", 1)]);
    let lease = world.lease("s", "v1-0");
    world.apply(&suspect(vec![lease])).unwrap();
    assert_eq!(world.status("s", "v1-0"), Some(Status::Suspect));
    world.register("s", "v1", "v1-0");
    assert_eq!(world.status("s", "v1-0"), Some(Status::Ready));
}

#[test]
fn status_update_requires_the_current_lease() {
    let mut world = World::default();
    let mut starting = spec("v1", "a");
    starting.status = DeclaredStatus::Starting;
    world.apply(&register_spec("s", starting)).unwrap();
    assert_eq!(world.status("s", "a"), Some(Status::Starting));

    let lease = world.lease("s", "a");
    let revision = Revision(2);
    let ready = set_status(lease.clone(), DeclaredStatus::Ready);
    assert_eq!(world.apply(&ready), Ok(Outcome::StatusSet { revision }));
    assert_eq!(world.events, vec![Event::ServiceChanged(service("s"))]);
    assert_eq!(world.status("s", "a"), Some(Status::Ready));

    // A repeated report changes nothing.
    assert_eq!(world.apply(&ready), Ok(Outcome::StatusSet { revision }));
    assert!(world.events.is_empty());

    world.register("s", "v1", "a");
    let rejection = world.rejected(&set_status(lease, DeclaredStatus::Draining));
    assert!(matches!(
        rejection,
        Rejection::NotFound(Missing::Lease { .. })
    ));
}

#[test]
fn first_ready_instance_creates_the_route() {
    let mut world = World::default();
    for (group, id) in [("v1", "a"), ("v2", "b"), ("v3", "c")] {
        let mut starting = spec(group, id);
        starting.status = DeclaredStatus::Starting;
        world.apply(&register_spec("s", starting)).unwrap();
        assert_eq!(world.registry.view(&service("s")), None);
    }
    let draining = set_status(world.lease("s", "c"), DeclaredStatus::Draining);
    world.apply(&draining).unwrap();
    assert_eq!(world.registry.view(&service("s")), None);

    for id in ["b", "a"] {
        let ready = set_status(world.lease("s", id), DeclaredStatus::Ready);
        world.apply(&ready).unwrap();
        let view = world.registry.view(&service("s")).unwrap();
        assert_eq!(view.route.weights.only(), Some(&group("v2")));
    }
}

#[test]
fn draining_instance_does_not_register() {
    let mut world = World::default();
    let mut draining = spec("v1", "a");
    draining.status = DeclaredStatus::Draining;
    let Rejection::Invalid(invalid) = world.rejected(&register_spec("s", draining)) else {
        panic!("the registration must be invalid");
    };
    assert_eq!(invalid.field, "status");
    assert_eq!(world.registry.services().len(), 0);
}

#[test]
fn repeated_deregistration_is_accepted() {
    let mut world = World::with(&[("v1", 2)]);
    let lease = world.lease("s", "v1-0");
    let existed = |outcome| match outcome {
        Ok(Outcome::Deregistered { existed, .. }) => existed,
        other => panic!("{other:?}"),
    };
    assert!(existed(world.apply(&deregister(lease.clone()))));
    let ended = Event::LeaseEnded { key: lease.clone() };
    let changed = Event::ServiceChanged(service("s"));
    assert_eq!(world.events, vec![ended, changed]);
    assert!(!existed(world.apply(&deregister(lease))));
    assert!(world.events.is_empty());
    assert_eq!(world.status("s", "v1-0"), None);
}

#[test]
fn deregistering_an_old_lease_keeps_the_new_one() {
    let mut world = World::with(&[("v1", 1)]);
    let old = world.lease("s", "v1-0");
    world.register("s", "v1", "v1-0");
    world.apply(&deregister(old)).unwrap();
    assert_eq!(world.status("s", "v1-0"), Some(Status::Ready));
}

#[test]
fn dark_group_is_removed_with_its_last_instance() {
    let mut world = World::with(&[("v1", 1), ("v2", 2)]);
    for id in ["v2-0", "v2-1"] {
        let lease = world.lease("s", id);
        world.apply(&deregister(lease)).unwrap();
    }
    assert_eq!(world.groups("s"), "v1:ACTIVE");

    world.register("s", "v3", "moving");
    world.register("s", "v4", "moving");
    assert_eq!(world.groups("s"), "v1:ACTIVE v4:DARK");
}

#[test]
fn group_limit_evicts_the_oldest_empty_group() {
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    world.shift(switch("v2")).unwrap();
    let lease = world.lease("s", "v1-0");
    world.apply(&deregister(lease)).unwrap();
    for i in 2..GROUPS_MAX {
        world.register("s", &format!("g{i}"), &format!("g{i}"));
    }
    assert!(world.groups("s").contains("v1:STANDBY"));

    world.register("s", "one-more", "one-more");
    assert!(
        !world.groups("s").contains("v1:"),
        "the oldest empty group must be removed"
    );
    let rejection = world.rejected(&register("s", "too-many", "x"));
    assert!(
        matches!(rejection, Rejection::Full { limit: 100, .. }),
        "{rejection}"
    );

    let (cause, _) = rollback_blocked(world.rejected(&rollback("s", Undo::Group(None))));
    assert!(
        matches!(cause, RollbackBlocked::GroupsGone { .. }),
        "{cause}"
    );
}

#[test]
fn too_many_instances_are_rejected() {
    let mut world = World::default();
    for i in 0..INSTANCES_MAX {
        world.apply(&register("s", "v1", &format!("i{i}"))).unwrap();
    }
    let rejection = world.apply(&register("s", "v1", "one-more")).unwrap_err();
    assert!(
        matches!(rejection, Rejection::Full { limit: 20_000, .. }),
        "{rejection}"
    );
    // Existing instances can still re-register at the limit.
    world.apply(&register("s", "v1", "i0")).unwrap();
}

#[test]
fn total_metadata_per_service_is_limited() {
    let spec_with = |id: &str, bytes: usize| {
        let pairs = (0..bytes / 512).map(|key| (format!("{key:02}"), "v".repeat(510)));
        let mut spec = spec("v1", id);
        spec.metadata = Metadata::new(pairs.collect()).unwrap();
        spec
    };
    let mut world = World::default();
    let room = SERVICE_METADATA_BYTES_MAX / 4_096;
    let ids: Vec<_> = (0..room).map(|number| format!("i{number}")).collect();
    let specs: Vec<_> = ids.iter().map(|id| spec_with(id, 4_096)).collect();
    world.register_all("s", &specs);
    let rejected = world.apply(&register_spec("s", spec_with("one-more", 512)));
    assert!(
        matches!(rejected, Err(Rejection::Full { .. })),
        "{rejected:?}"
    );
    // Existing instances can re-register at the limit, and shrinking their metadata frees space.
    world
        .apply(&register_spec("s", spec_with("i0", 4_096)))
        .unwrap();
    world
        .apply(&register_spec("s", spec_with("i0", 512)))
        .unwrap();
    world
        .apply(&register_spec("s", spec_with("one-more", 512)))
        .unwrap();
}

pub(crate) fn known(cluster: u64, revision: u64, pairs: &[(&str, u32)]) -> KnownRoute {
    let pairs = pairs.iter().map(|(name, weight)| (group(name), *weight));
    KnownRoute {
        cluster,
        revision: Revision(revision),
        received_at: Timestamp::UNIX_EPOCH,
        weights: Weights::new(pairs).unwrap(),
        policy: full_policy(),
        provenance: Provenance::Changed,
        rules: Default::default(),
        bucket_order: Vec::new(),
        withdrawn: Vec::new(),
        deploy: None,
        baseline: None,
        rolled_back: Vec::new(),
    }
}

pub(crate) fn register_with_route(group_name: &str, id: &str, known: KnownRoute) -> Command {
    let Command::Register(mut request) = register("s", group_name, id) else {
        panic!("not a registration");
    };
    request.known_route = Some(Box::new(known));
    Command::Register(request)
}

#[test]
fn history_records_the_identity_behind_a_first_or_reported_route() {
    let mut world = World::with(&[]);
    let reported = known(7, 900, &[("v2", 10_000)]);
    for (name, known_route) in [("v1", None), ("v2", Some(Box::new(reported)))] {
        let identity = Identity::parse(&format!("spiffe://corp/{name}")).unwrap();
        let Command::Register(mut request) = register("s", name, name) else {
            panic!("not a registration");
        };
        request.instance.registered_by = identity.clone();
        request.known_route = known_route;
        world.apply(&Command::Register(request)).unwrap();

        let service = world.registry.service(&service("s")).unwrap();
        assert_eq!(service.history().next().unwrap().author.identity, identity);
    }
}

#[test]
fn reported_route_replaces_the_initial_route_and_its_history() {
    let mut world = World::with(&[("v2", 1)]);
    let reported = known(7, 900, &[("v1", 9_000), ("v3", 1_000)]);
    world
        .apply(&register_with_route("v1", "a", reported))
        .unwrap();
    assert_eq!(world.weights("s"), "v1=9000 v3=1000");
    assert_eq!(world.groups("s"), "v1:ACTIVE v2:DARK v3:ACTIVE");
    let service = world.registry.service(&service("s")).unwrap();
    assert_eq!(service.route().unwrap().policy, full_policy());
    let history: Vec<_> = service.history().collect();
    assert_eq!(history.len(), 1);
    assert_eq!(history[0].before, None);
    // The resulting state must survive a snapshot round trip.
    let restored = Registry::restore(world.registry.snapshot()).unwrap();
    assert_eq!(restored, world.registry);
    let (cause, _) = rollback_blocked(world.rollback().unwrap_err());
    assert!(matches!(cause, RollbackBlocked::NoDeploy(_)), "{cause}");
}

#[test]
fn newest_report_from_the_same_cluster_wins() {
    let mut world = World::default();
    let steps = [
        (known(7, 900, &[("v1", 10_000)]), "v1=10000"),
        (known(7, 800, &[("v0", 10_000)]), "v1=10000"),
        (known(8, 950, &[("v0", 10_000)]), "v1=10000"),
        (known(7, 950, &[("v2", 10_000)]), "v2=10000"),
    ];
    for (number, (reported, expected)) in steps.into_iter().enumerate() {
        let id = format!("i{number}");
        world
            .apply(&register_with_route("v3", &id, reported))
            .unwrap();
        assert_eq!(world.weights("s"), expected, "after {id}");
    }
    // Groups that only appeared in older reports are gone.
    assert_eq!(world.groups("s"), "v2:ACTIVE v3:DARK");
}

#[test]
fn reported_initial_route_loses_to_any_older_route() {
    let first_registration = |cluster, millis, group| KnownRoute {
        provenance: Provenance::Initial(Timestamp::from_millis(millis)),
        ..known(cluster, 20, &[(group, 10_000)])
    };
    let mut world = World::default();
    let steps = [
        (first_registration(8, 500, "v2"), "v2=10000"),
        (first_registration(9, 600, "v3"), "v2=10000"),
        (first_registration(6, 400, "v0"), "v0=10000"),
        (known(7, 900, &[("v1", 10_000)]), "v1=10000"),
        (first_registration(5, 300, "v2"), "v1=10000"),
    ];
    for (number, (reported, expected)) in steps.into_iter().enumerate() {
        let id = format!("i{number}");
        world
            .apply(&register_with_route("v3", &id, reported))
            .unwrap();
        assert_eq!(world.weights("s"), expected, "after {id}");
    }
}

#[test]
fn reported_route_that_is_newer_than_the_first_registration_changes_nothing() {
    let mut world = World::with(&[("v1", 1)]);
    let newer = KnownRoute {
        received_at: change().at.saturating_add(Duration::from_millis(1)),
        ..known(7, 900, &[("v2", 10_000)])
    };
    world.apply(&register_with_route("v2", "a", newer)).unwrap();
    assert_eq!(world.weights("s"), "v1=10000");
}

#[test]
fn reported_route_never_replaces_an_operators_change() {
    let mut world = World::with(&[("v1", 1), ("v2", 1)]);
    let switched = shift(vec![to("s", switch("v2"))], change());
    world.apply(&switched).unwrap();
    let reported = known(7, 900, &[("v1", 10_000)]);
    world
        .apply(&register_with_route("v1", "a", reported))
        .unwrap();
    assert_eq!(world.weights("s"), "v2=10000");
}

#[test]
fn reported_route_counts_only_shortly_after_the_first_registration() {
    const MINUTE_MS: i64 = 60_000;
    let mut world = World::with(&[("v1", 1)]);
    // The negative offset simulates a replica whose clock is behind.
    for (revision, (minutes, group)) in (1..).zip([(9, "v2"), (11, "v3"), (-11, "v3")]) {
        let reported = known(7, revision, &[(group, 10_000)]);
        let Command::Register(mut late) = register_with_route("v1", "a", reported) else {
            panic!("not a registration");
        };
        late.at = Timestamp::from_millis(
            late.at
                .as_millis()
                .saturating_add_signed(minutes * MINUTE_MS),
        );
        world.apply(&Command::Register(late)).unwrap();
        assert_eq!(world.weights("s"), "v2=10000", "after {minutes} minutes");
    }
}

#[test]
fn not_ready_timestamp_survives_restarts() {
    let mut world = World::default();
    for at in [1, 2].map(Timestamp::from_millis) {
        let Command::Register(mut request) = register("s", "v1", "a") else {
            unreachable!()
        };
        (request.at, request.instance.status) = (at, DeclaredStatus::Starting);
        world.apply(&Command::Register(request)).unwrap();
    }
    let stored = world
        .registry
        .service(&service("s"))
        .unwrap()
        .instance(&instance("a"))
        .unwrap();
    assert_eq!(
        stored.not_ready.as_ref().unwrap().since,
        Timestamp::from_millis(1)
    );
}
