//! Removes instances that have been displaced from their addresses.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::event::{Event, InstanceChangeKind};
use crate::model::instance::LeaseKey;
use crate::model::name::{InstanceId, ServiceName};
use crate::model::revision::Position;
use crate::model::state::Registry;
use crate::model::timestamp::Timestamp;

impl Registry {
    /// Removes instances whose address now belongs to another process.
    pub(crate) fn remove_displaced(
        &mut self,
        at: Position,
        time: Timestamp,
        reused: &[LeaseKey],
    ) -> Vec<Event> {
        let mut by_service: BTreeMap<&ServiceName, BTreeSet<&InstanceId>> = BTreeMap::new();
        for key in reused {
            let instances = by_service.entry(&key.service).or_default();
            instances.insert(&key.instance);
        }

        let mut events = Vec::new();
        for (name, instances) in by_service {
            if let Some(service) = self.service_mut(name) {
                service.address_reuse = at.revision();
            }
            let instances: Vec<&InstanceId> = instances.into_iter().collect();
            let kind = InstanceChangeKind::AddressReused;
            events.extend(self.remove_instances(at, time, kind, name, &instances));
        }
        events
    }
}
