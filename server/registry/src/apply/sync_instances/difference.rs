//! Diffs a source's full instance list against the registry, so that only the differences are
//! written to the Raft log.

use std::collections::BTreeSet;

use crate::model::command::{SyncInstances, SyncedInstance};
use crate::model::instance::Status;
use crate::model::name::{ID_BYTES_MAX, InstanceId};
use crate::model::state::Registry;

/// Approximate maximum command size, which keeps log entries well below their size limit.
const BATCH_BYTES: usize = 256 << 10;

/// Estimated encoding overhead per string, for its tag and length.
const FRAMING_BYTES: usize = 8;

impl Registry {
    /// Returns the sequence of commands that brings a source's instances in line with
    /// `desired.put`.
    ///
    /// There is always at least one command, which may be a no-op. Removals come last so that
    /// callers are never left without instances. `desired.remove` is ignored.
    pub fn plan_sync(&self, mut desired: SyncInstances) -> Vec<SyncInstances> {
        let mut put = std::mem::take(&mut desired.put);
        let mut remove: Vec<InstanceId> = Vec::new();
        if let Some(service) = self.service(&desired.service) {
            let ids: BTreeSet<&InstanceId> = put.iter().map(|instance| &instance.id).collect();
            let gone = service
                .instances()
                .filter(|instance| instance.is_from_source(&desired.source))
                .map(|instance| instance.id())
                .filter(|id| !ids.contains(id));
            remove.extend(gone.cloned());

            put.retain(|instance| {
                !desired.is_up_to_date(service, instance)
                    || self.unrecorded_exit(service.name(), instance).is_some()
            });
        }

        desired.remove.clear();
        let mut batches = Batches {
            current: desired,
            bytes: 0,
            full: Vec::new(),
        };
        for instance in with_each_group_first(put) {
            batches
                .reserve(estimate_encoded_size(&instance))
                .put
                .push(instance);
        }
        for id in remove {
            batches.reserve(ID_BYTES_MAX).remove.push(id);
        }

        batches.full.push(batches.current);
        batches.full
    }
}

/// Splits a diff into commands of at most [`BATCH_BYTES`].
struct Batches {
    full: Vec<SyncInstances>,
    current: SyncInstances,
    /// Estimated size of `current`.
    bytes: usize,
}

impl Batches {
    /// Returns a command with room for `bytes`, starting a new one if necessary.
    fn reserve(&mut self, bytes: usize) -> &mut SyncInstances {
        if self.bytes + bytes > BATCH_BYTES {
            self.full.push(self.current.clone());
            self.current.put.clear();
            self.current.remove.clear();
            self.bytes = 0;
        }

        self.bytes += bytes;
        &mut self.current
    }
}

/// Moves each group's oldest READY instance to the front, right after the oldest instance overall.
///
/// This puts every ready group in the first batch, so batching doesn't affect the initial route.
fn with_each_group_first(instances: Vec<SyncedInstance>) -> impl Iterator<Item = SyncedInstance> {
    let mut ready_groups = BTreeSet::new();
    let mut front = Vec::new();
    let mut rest = Vec::new();
    for instance in instances {
        let is_first_in_group = instance.status == Status::Ready
            && ready_groups.insert((instance.namespace.clone(), instance.group.clone()));
        if is_first_in_group || front.is_empty() {
            front.push(instance);
        } else {
            rest.push(instance);
        }
    }
    front.into_iter().chain(rest)
}

/// Estimates an instance's encoded size.
fn estimate_encoded_size(instance: &SyncedInstance) -> usize {
    let texts = [
        instance.id.as_str(),
        instance.group.as_str(),
        instance.address.as_str(),
        instance.zone.as_str(),
        instance.namespace.as_str(),
        instance.workload.as_str(),
        instance.reason.as_str(),
        instance
            .tls_identity
            .as_ref()
            .map_or("", |identity| identity.as_str()),
    ];

    let framing = FRAMING_BYTES * (texts.len() + instance.metadata.iter().count());
    framing + instance.metadata.bytes() + texts.map(str::len).iter().sum::<usize>()
}
