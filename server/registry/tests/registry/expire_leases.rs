//! Tests for lease expiry. The leader's decision only applies if the lease hasn't changed since.

use trimtab_registry::command::{ExpireLeases, Expiry};
use trimtab_registry::event::Event;
use trimtab_registry::instance::{LeaseKey, Status};
use trimtab_registry::outcome::{ExpiryResult, Outcome};
use trimtab_registry::rejection::Rejection;
use trimtab_registry::revision::Revision;

use crate::world::*;

fn expire(key: &LeaseKey, suspect_since: Revision) -> ExpireLeases {
    ExpireLeases {
        expire: vec![Expiry {
            key: key.clone(),
            suspect_since,
        }],
        ..ExpireLeases::default()
    }
}

fn revive(key: &LeaseKey) -> ExpireLeases {
    ExpireLeases {
        revive: vec![key.clone()],
        ..ExpireLeases::default()
    }
}

fn decide(world: &mut World, request: ExpireLeases) -> ExpiryResult {
    match world.apply(&expire_leases(request)) {
        Ok(Outcome::LeasesExpired(result)) => result,
        other => panic!("{other:?}"),
    }
}

/// Returns a registry with one suspect instance, its lease, and the revision when it became
/// suspect.
fn suspected() -> (World, LeaseKey, Revision) {
    let mut world = World::with(&[("v1", 1)]);
    let key = world.lease("s", "v1-0");
    world.apply(&suspect(vec![key.clone()])).unwrap();
    let since = world.registry.applied().revision();
    (world, key, since)
}

#[test]
fn lease_becomes_suspect_is_revived_and_expires() {
    let (mut world, key, since) = suspected();
    assert_eq!(world.status("s", "v1-0"), Some(Status::Suspect));
    let changed = Event::ServiceChanged(service("s"));
    let event = Event::LeaseSuspected {
        key: key.clone(),
        since,
    };
    assert_eq!(world.events, vec![event, changed.clone()]);

    assert_eq!(decide(&mut world, revive(&key)).revived, 1);
    assert_eq!(world.status("s", "v1-0"), Some(Status::Ready));
    let event = Event::LeaseRevived { key: key.clone() };
    assert_eq!(world.events, vec![event, changed.clone()]);

    world.apply(&suspect(vec![key.clone()])).unwrap();
    let since = world.registry.applied().revision();
    assert_eq!(decide(&mut world, expire(&key, since)).expired, 1);
    assert_eq!(world.status("s", "v1-0"), None);
    let event = Event::LeaseEnded { key: key.clone() };
    assert_eq!(world.events, vec![event, changed]);
    assert_eq!(decide(&mut world, expire(&key, since)).stale, 1);
}

#[test]
fn lease_that_is_not_suspect_does_not_expire() {
    let mut world = World::with(&[("v1", 1)]);
    let key = world.lease("s", "v1-0");
    assert_eq!(decide(&mut world, expire(&key, Revision(0))).stale, 1);
    assert_eq!(decide(&mut world, expire(&key, key.lease)).stale, 1);
    assert_eq!(decide(&mut world, revive(&key)).stale, 1);
    assert_eq!(world.status("s", "v1-0"), Some(Status::Ready));
}

#[test]
fn expiry_decided_before_a_revival_is_stale() {
    let (mut world, key, first) = suspected();
    decide(&mut world, revive(&key));
    world.apply(&suspect(vec![key.clone()])).unwrap();
    assert_eq!(decide(&mut world, expire(&key, first)).stale, 1);
    assert_eq!(world.status("s", "v1-0"), Some(Status::Suspect));
}

#[test]
fn expiry_of_an_old_lease_does_not_affect_the_new_one() {
    let (mut world, key, since) = suspected();
    world.register("s", "v1", "v1-0");
    assert_eq!(decide(&mut world, expire(&key, since)).stale, 1);
    let on_old = ExpireLeases {
        suspect: vec![key],
        ..ExpireLeases::default()
    };
    assert_eq!(decide(&mut world, on_old).stale, 1);
    assert_eq!(world.status("s", "v1-0"), Some(Status::Ready));
}

#[test]
fn expiry_from_an_earlier_term_has_no_effect() {
    let (mut world, key, since) = suspected();
    let command = trimtab_registry::command::Command::ExpireLeases(ExpireLeases {
        term: TERM - 1,
        ..expire(&key, since)
    });
    let stale = ExpiryResult {
        stale: 1,
        ..ExpiryResult::default()
    };
    assert_eq!(world.apply(&command), Ok(Outcome::LeasesExpired(stale)));
    assert!(world.events.is_empty());
    assert_eq!(world.status("s", "v1-0"), Some(Status::Suspect));
}

#[test]
fn duplicate_lease_expires_once() {
    let (mut world, key, since) = suspected();
    let mut twice = expire(&key, since);
    twice.expire.extend(twice.expire.clone());
    let expected = ExpiryResult {
        expired: 1,
        stale: 1,
        ..ExpiryResult::default()
    };
    assert_eq!(decide(&mut world, twice), expected);
}

#[test]
fn lease_batch_produces_one_service_change() {
    let mut world = World::with(&[("v1", 50)]);
    let keys = (0..50)
        .map(|i| world.lease("s", &format!("v1-{i}")))
        .collect();
    world.apply(&suspect(keys)).unwrap();
    let announced = |event: &&Event| matches!(event, Event::ServiceChanged(_));
    assert_eq!(world.events.iter().filter(announced).count(), 1);
    assert_eq!(world.events.len(), 51);
    let view = world.registry.view(&service("s")).unwrap();
    assert_eq!(view.revision, world.registry.applied().revision());
    assert_eq!(
        view.route_revision,
        Revision(1),
        "the route must not change"
    );
}

#[test]
fn number_of_leases_in_a_command_is_limited() {
    let mut world = World::with(&[("v1", 1)]);
    let key = world.lease("s", "v1-0");
    let too_many = suspect(vec![key; 4_097]);
    let rejection = world.rejected(&too_many);
    assert!(
        matches!(&rejection, Rejection::Invalid(invalid) if invalid.field == "leases"),
        "{rejection}"
    );
}

#[test]
fn earlier_view_does_not_change() {
    let mut world = World::with(&[("v1", 1)]);
    let before = world.registry.view(&service("s")).unwrap();
    let key = world.lease("s", "v1-0");
    world.apply(&suspect(vec![key])).unwrap();
    assert_eq!(before.instances[0].status(), Status::Ready);
}
