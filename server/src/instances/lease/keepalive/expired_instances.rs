//! Instances that were removed because their keepalives stopped (pure). They may register again
//! with an expired certificate: their machine may have been paused, or its network cut.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::mem;

use trimtab_registry::command::Register;
use trimtab_registry::event::{Event, InstanceChangeKind};
use trimtab_registry::instance::{Capacity, Instance, Metadata, Ttl};
use trimtab_registry::name::{Address, GroupName, InstanceId, ServiceName, TlsIdentity, Zone};

/// Minimum number of removed instances that are remembered. The maximum is twice this, plus those
/// of one command.
const GENERATION_SIZE: usize = 20_000;

/// What an instance keeps when it registers again.
#[derive(Debug, Hash, PartialEq)]
pub struct RegistrationKey<'a> {
    service: &'a ServiceName,
    id: &'a InstanceId,
    address: &'a Address,
    group: &'a GroupName,
    zone: &'a Zone,
    capacity: Capacity,
    metadata: Metadata,
    ttl: Ttl,
    tls_identity: Option<&'a TlsIdentity>,
}

/// Keeps hashes with a secret key, because the metadata of an instance can have 4 KiB.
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
            capacity: instance.declared_capacity(),
            metadata: instance.metadata(),
            ttl: instance.ttl(),
            tls_identity: instance.tls_identity(),
        }
    }

    /// Describes the instance that a request would register.
    pub fn from_request(request: &'a Register, id: &'a InstanceId, address: &'a Address) -> Self {
        Self {
            service: &request.service,
            id,
            address,
            group: &request.instance.group,
            zone: &request.instance.zone,
            capacity: request.instance.capacity,
            metadata: request.instance.metadata.clone(),
            ttl: request.ttl,
            tls_identity: request.instance.tls_identity.as_ref(),
        }
    }
}

impl ExpiredInstances {
    pub(super) fn applied(&mut self, events: &[Event]) {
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
