//! Remembers instances whose leases expired (pure).
//!
//! These instances may only have been paused or partitioned, so they are allowed to re-register
//! with an expired certificate.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::mem;

use trimtab_registry::command::Register;
use trimtab_registry::event::{Event, InstanceChangeKind};
use trimtab_registry::instance::{Instance, Metadata, Ttl};
use trimtab_registry::name::{Address, GroupName, InstanceId, ServiceName, TlsIdentity, Zone};

/// When the `newer` set reaches this size, it replaces the `older` set. Together, they remember
/// between one and roughly two times this many instances.
const GENERATION_SIZE: usize = 20_000;

/// The attributes that stay the same when an instance re-registers.
#[derive(Debug, Hash, PartialEq)]
pub struct RegistrationKey<'a> {
    service: &'a ServiceName,
    id: &'a InstanceId,
    address: &'a Address,
    group: &'a GroupName,
    zone: &'a Zone,
    capacity: u32,
    metadata: Metadata,
    ttl: Ttl,
    tls_identity: Option<&'a TlsIdentity>,
}

/// Recently expired instances, stored as keyed hashes because metadata can be up to 4 KiB per
/// instance.
#[derive(Debug, Default)]
pub(super) struct ExpiredInstances {
    hasher: RandomState,
    newer: HashSet<u64>,
    older: HashSet<u64>,
}

impl<'a> RegistrationKey<'a> {
    pub fn from_instance(service: &'a ServiceName, instance: &'a Instance) -> Self {
        Self {
            service,
            id: instance.id(),
            address: instance.address(),
            group: instance.group(),
            zone: instance.zone(),
            capacity: instance.capacity(),
            metadata: instance.metadata(),
            ttl: instance.ttl(),
            tls_identity: instance.tls_identity(),
        }
    }

    /// Returns the key of the instance that `request` would register.
    pub fn from_request(request: &'a Register) -> Self {
        Self {
            service: &request.service,
            id: &request.instance.id,
            address: &request.instance.address,
            group: &request.instance.group,
            zone: &request.instance.zone,
            capacity: request.instance.capacity.get(),
            metadata: request.instance.metadata.clone(),
            ttl: request.ttl,
            tls_identity: request.instance.tls_identity.as_ref(),
        }
    }
}

impl ExpiredInstances {
    pub(super) fn on_applied(&mut self, events: &[Event]) {
        for event in events {
            if let Event::InstancesChanged(change) = event
                && change.kind == InstanceChangeKind::Expired
            {
                for instance in &change.instances {
                    let registered = RegistrationKey::from_instance(&change.service, instance);
                    self.newer.insert(self.hasher.hash_one(registered));
                }
            }
        }

        if self.newer.len() >= GENERATION_SIZE {
            self.older = mem::take(&mut self.newer);
        }
    }

    pub(super) fn contains(&self, instance: &RegistrationKey<'_>) -> bool {
        let hash = self.hasher.hash_one(instance);
        self.newer.contains(&hash) || self.older.contains(&hash)
    }
}
