//! Shared fixtures for Raft tests.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use trimtab_registry::command::{Command, Register};
use trimtab_registry::instance::{Capacity, DeclaredStatus, InstanceSpec, Metadata, Ttl};
use trimtab_registry::name::{Address, GroupName, InstanceId, ServiceName, Zone};
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::text::Identity;
use trimtab_registry::timestamp::Timestamp;

use super::membership::{Contact, Membership};

/// Returns a valid registration command.
pub(crate) fn register(service: &str, instance: &str) -> Command {
    Command::Register(Register {
        service: ServiceName::parse(service).expect("a name"),
        instance: InstanceSpec {
            id: InstanceId::parse(instance).expect("an id"),
            group: GroupName::parse("v1").expect("a name"),
            address: Address::parse(&format!("{instance}.test:4000")).expect("an address"),
            zone: Zone::parse("z1").expect("a zone"),
            capacity: Capacity::default(),
            metadata: Metadata::default(),
            status: DeclaredStatus::Ready,
            process_id: None,
            first_lease: None,
            tls_identity: None,
            may_take_address: true,
            registered_by: Identity::default(),
        },
        ttl: Ttl::default(),
        at: Timestamp::from_millis(1_700_000_000_000),
        known_route: None,
        started: None,
    })
}

/// Returns members 1 to `size`, each with a distinct disk ID.
pub(super) fn initial_members(size: u64) -> BTreeMap<ReplicaId, Contact> {
    let member = |id: u64| Contact {
        address: format!("replica-{id}:1"),
        disk_id: 10 + id,
    };
    (1..=size).map(|id| (ReplicaId(id), member(id))).collect()
}

pub(super) fn initial_membership(size: u64) -> Membership {
    Membership::new(&initial_members(size), 0)
}

/// Returns a loopback address with port 0. On Linux the IP is randomized so that another test won't
/// reuse the address after its listener closes.
pub(crate) fn random_loopback() -> SocketAddr {
    let [a, b, c]: [u8; 3] = rand::random();
    if cfg!(target_os = "linux") {
        SocketAddr::from(([127, 128 | a, b, c.clamp(1, 254)], 0))
    } else {
        SocketAddr::from(([127, 0, 0, 1], 0))
    }
}
