//! Tests for address reuse: an address belongs to the last process that registered it.

use std::num::NonZeroU32;

use trimtab_registry::command::Adjustment;
use trimtab_registry::event::Event;
use trimtab_registry::instance::{InstanceSpec, LeaseKey, Status};
use trimtab_registry::limits::INSTANCES_PER_ADDRESS_MAX;
use trimtab_registry::name::{Address, TlsIdentity};
use trimtab_registry::rejection::Rejection;
use trimtab_registry::revision::Revision;

use crate::world::*;

/// Returns a v1 instance at the address that these tests compete for.
fn shared_address_spec(id: &str, process_id: u32) -> InstanceSpec {
    InstanceSpec {
        address: Address::parse("10.0.0.1:80").unwrap(),
        process_id: NonZeroU32::new(process_id),
        ..spec("v1", id)
    }
}

fn register_at_shared_address(
    world: &mut World,
    service_name: &str,
    id: &str,
    process_id: u32,
) -> LeaseKey {
    let command = register_spec(service_name, shared_address_spec(id, process_id));
    world.apply(&command).unwrap();
    world.lease(service_name, id)
}

fn address_reuse(world: &World, service_name: &str) -> Revision {
    world
        .registry
        .view(&service(service_name))
        .unwrap()
        .address_reuse
}

#[test]
fn reused_address_is_taken_from_instance_that_becomes_suspect() {
    let mut world = World::default();
    let old = register_at_shared_address(&mut world, "old", "a", 1);
    register_at_shared_address(&mut world, "new", "b", 2);
    let request = Event::AddressReused { key: old.clone() };
    assert!(world.events.contains(&request), "{:?}", world.events);
    assert_eq!(
        world.registry.displaced_leases(),
        std::slice::from_ref(&old)
    );
    assert_eq!(world.status("old", "a"), Some(Status::Ready));
    world.apply(&suspect(vec![old.clone()])).unwrap();
    let revision = world.registry.applied().revision();
    assert_eq!(world.status("old", "a"), None);
    assert_eq!(world.status("new", "b"), Some(Status::Ready));
    assert_eq!(address_reuse(&world, "old"), revision);
    assert_eq!(address_reuse(&world, "new"), Revision(0));
    let (key, since) = (old.clone(), revision);
    let expected = [
        Event::LeaseSuspected { key, since },
        Event::LeaseEnded { key: old },
        Event::ServiceChanged(service("old")),
    ];
    assert_eq!(world.events, expected);
}

#[test]
fn tls_instance_only_loses_its_address_to_the_same_identity() {
    let mut world = World::default();
    let mut register = |service_name: &str, id: &str, process_id| {
        let identity = format!("spiffe://trimtab/service/{service_name}");
        let spec = InstanceSpec {
            tls_identity: Some(TlsIdentity::parse(&identity).unwrap()),
            ..shared_address_spec(id, process_id)
        };
        world.apply(&register_spec(service_name, spec)).unwrap();
        world.lease(service_name, id)
    };
    let old = register("catalog", "a", 1);
    register("cart", "b", 2);
    let _next = register("catalog", "c", 3);
    assert_eq!(
        world.registry.displaced_leases(),
        std::slice::from_ref(&old)
    );
    let cart = world.lease("cart", "b");
    world.apply(&suspect(vec![old, cart])).unwrap();
    assert_eq!(world.status("catalog", "a"), None);
    assert_eq!(world.status("cart", "b"), Some(Status::Suspect));
}

#[test]
fn taking_an_address_from_another_service_requires_permission() {
    for (service_name, may_take_address, is_taken) in [
        ("cart", false, false),
        ("cart", true, true),
        ("catalog", false, true),
    ] {
        let mut world = World::default();
        let old = register_at_shared_address(&mut world, "catalog", "a", 1);
        let spec = InstanceSpec {
            may_take_address,
            ..shared_address_spec("b", 2)
        };
        world.apply(&register_spec(service_name, spec)).unwrap();
        let request = Event::AddressReused { key: old.clone() };
        assert_eq!(world.events.contains(&request), is_taken);
        // An unauthorized claim isn't reported as a conflict for the owner, or any service could
        // trigger alarms for any other.
        let conflicts = world.registry.address_conflicts(&service("catalog"));
        assert_eq!(conflicts.len(), usize::from(is_taken));
        assert_eq!(world.registry.unproven_claims(&service("catalog")), []);
        let conflicts = world.registry.address_conflicts(&service(service_name));
        let holder = conflicts[0]
            .holder()
            .map(|(_, instance)| instance.id().as_str());
        assert_eq!(holder, Some(if is_taken { "b" } else { "a" }));
        world.apply(&suspect(vec![old])).unwrap();
        let expected = (!is_taken).then_some(Status::Suspect);
        assert_eq!(world.status("catalog", "a"), expected);
        let claims = world.registry.unproven_claims(&service("catalog"));
        assert_eq!(claims.len(), usize::from(!is_taken));
    }
}

#[test]
fn reused_address_is_taken_from_suspect_instance_by_registration() {
    let mut world = World::with(&[("v1", 1)]);
    let old = register_at_shared_address(&mut world, "s", "a", 1);
    world.apply(&suspect(vec![old.clone()])).unwrap();
    assert_eq!(world.status("s", "a"), Some(Status::Suspect));
    // The removal and the registration affect the same service, so they produce a single view.
    register_at_shared_address(&mut world, "s", "b", 2);
    assert_eq!(world.status("s", "a"), None);
    let is_change = |event: &&Event| matches!(event, Event::ServiceChanged(_));
    assert_eq!(world.events.iter().filter(is_change).count(), 1);
    assert!(world.events.contains(&Event::LeaseEnded { key: old }));
}

#[test]
fn newest_owner_keeps_address_while_suspect() {
    let mut world = World::default();
    let old = register_at_shared_address(&mut world, "old", "a", 1);
    let new = register_at_shared_address(&mut world, "new", "b", 2);
    world.apply(&suspect(vec![new.clone()])).unwrap();
    assert_eq!(world.status("new", "b"), Some(Status::Suspect));
    assert_eq!(world.status("old", "a"), Some(Status::Ready));
    // If both instances become SUSPECT, only the old one is removed.
    world.apply(&suspect(vec![old, new])).unwrap();
    assert_eq!(world.status("new", "b"), Some(Status::Suspect));
    assert_eq!(world.status("old", "a"), None);
}

#[test]
fn reregistering_does_not_reclaim_a_reused_address() {
    let mut world = World::default();
    let old = register_at_shared_address(&mut world, "old", "a", 1);
    world.apply(&suspect(vec![old.clone()])).unwrap();
    let new = register_at_shared_address(&mut world, "new", "b", 2);
    assert_eq!(world.status("old", "a"), None);

    let fresh = InstanceSpec {
        first_lease: Some(old.lease),
        ..shared_address_spec("a", 1)
    };
    world.apply(&register_spec("old", fresh)).unwrap();
    let old = world.lease("old", "a");
    assert_eq!(
        world.registry.displaced_leases(),
        std::slice::from_ref(&old)
    );
    let conflicts = world.registry.address_conflicts(&service("old"));
    let newest = conflicts[0].instances.last().unwrap();
    assert_eq!(newest.1.id(), &new.instance);
    world.apply(&suspect(vec![new, old])).unwrap();
    assert_eq!(world.status("new", "b"), Some(Status::Suspect));
    assert_eq!(world.status("old", "a"), None);
}

#[test]
fn process_keeps_address_that_it_registered_for_several_services() {
    // The second case has no process ID, so the shared instance ID identifies the process.
    for (process, other) in [(7, "b"), (0, "a")] {
        let mut world = World::default();
        let first = register_at_shared_address(&mut world, "s", "a", process);
        register_at_shared_address(&mut world, "t", other, process);
        assert_eq!(world.registry.displaced_leases(), []);
        assert_eq!(world.registry.address_conflicts(&service("s")), []);
        world.apply(&suspect(vec![first])).unwrap();
        assert_eq!(world.status("s", "a"), Some(Status::Suspect));
    }
}

#[test]
fn two_live_processes_at_one_address_conflict() {
    let mut world = World::default();
    register_at_shared_address(&mut world, "s", "a", 1);
    register_at_shared_address(&mut world, "t", "b", 2);
    world.register("s", "v1", "elsewhere");
    world.register("t", "v1", "elsewhere");
    for service_name in ["s", "t"] {
        let conflicts = world.registry.address_conflicts(&service(service_name));
        assert_eq!(conflicts.len(), 1);
        let instances = conflicts[0].instances.iter();
        let ids: Vec<&str> = instances
            .map(|(_, instance)| instance.id().as_str())
            .collect();
        assert_eq!(ids, ["a", "b"]);
    }
    // A drained instance receives no traffic, so it can't conflict.
    let drained = adjust("s", "a", Adjustment::Drain(None));
    world.apply(&drained).unwrap();
    for service_name in ["s", "t"] {
        assert_eq!(world.registry.address_conflicts(&service(service_name)), []);
    }
}

#[test]
fn service_has_a_limited_number_of_instances_at_one_address() {
    let mut world = World::default();
    let specs: Vec<_> = (0..=INSTANCES_PER_ADDRESS_MAX)
        .map(|number| shared_address_spec(&format!("i{number}"), 1))
        .collect();
    world.register_all("s", &specs[1..]);
    let rejected = world.apply(&register_spec("s", specs[0].clone()));
    assert!(
        matches!(rejected, Err(Rejection::Full { .. })),
        "{rejected:?}"
    );
    // The limit doesn't prevent re-registration, and it applies per service.
    world.register_all("s", &specs[1..]);
    world.register_all("t", &specs[1..]);
}
