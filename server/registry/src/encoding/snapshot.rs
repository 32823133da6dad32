//! The whole registry as a value that can be stored and sent.

use std::sync::Arc;

use imbl::OrdMap;
use thiserror::Error;

use crate::encoding::stored_service::newest_revision;
use crate::model::cluster_changes::ClusterState;
use crate::model::limits::SERVICES_MAX;
use crate::model::name::ServiceName;
use crate::model::revision::{Position, Revision};
use crate::model::rollout::Rollout;
use crate::model::service::Service;
use crate::model::state::Registry;
use crate::model::state::address_index::AddressIndex;
use crate::model::state::outcome_hash::OutcomeHash;

/// The registry at one position. Creating a snapshot only copies pointers. Later changes of the
/// registry do not change it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    pub(crate) applied: Position,
    pub(crate) cluster_version: u32,
    pub(crate) outcome_hash: OutcomeHash,
    pub(crate) newest_ended_lease: Revision,
    pub(crate) services: Vec<Arc<Service>>,
    pub(crate) cluster: Arc<ClusterState>,
    pub(crate) rollouts: Vec<Arc<Rollout>>,
}

/// Why a snapshot cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("the snapshot at index {} cannot be used: {problem}", .applied.index)]
pub struct SnapshotError {
    /// The position in the snapshot.
    pub applied: Position,
    /// The reason.
    pub problem: String,
}

impl Snapshot {
    /// The position of the last entry in the snapshot.
    pub fn applied(&self) -> Position {
        self.applied
    }

    /// The services by name. Each service was already checked when it was
    /// decoded.
    pub(crate) fn into_services(self) -> Result<OrdMap<ServiceName, Arc<Service>>, SnapshotError> {
        let applied = self.applied;
        let fail = |problem| Err(SnapshotError { applied, problem });
        if self.services.len() > SERVICES_MAX {
            return fail(format!("it has {} services", self.services.len()));
        }

        if let Some(newer) = self
            .cluster
            .changes
            .iter()
            .map(|change| change.revision)
            .find(|revision| *revision > applied.revision())
        {
            return fail(format!("it has something of revision {newer}"));
        }

        for rollout in &self.rollouts {
            let id = rollout.id;
            let newest = id.max(rollout.revision);
            if newest > applied.revision() {
                return fail(format!("rollout {id} has something of revision {newest}"));
            }
            if let Err(invalid) = rollout.plan.check() {
                return fail(format!("rollout {id}: {invalid}"));
            }
        }

        let mut services = OrdMap::new();
        for service in self.services {
            let name = service.name.clone();
            let newest = newest_revision(&service);
            if newest > applied.revision() {
                return fail(format!("service {name} has something of revision {newest}"));
            }
            if services.insert(name.clone(), service).is_some() {
                return fail(format!("service {name} is in it twice"));
            }
        }
        Ok(services)
    }
}

impl Registry {
    /// A snapshot of the current registry.
    pub fn snapshot(&self) -> Snapshot {
        Snapshot {
            applied: self.applied,
            cluster_version: self.cluster_version,
            outcome_hash: self.outcome_hash,
            newest_ended_lease: self.newest_ended_lease,
            services: self.services.values().cloned().collect(),
            cluster: Arc::clone(&self.cluster),
            rollouts: self
                .rollouts
                .open()
                .chain(self.rollouts.closed())
                .cloned()
                .collect(),
        }
    }

    /// Creates a registry from a snapshot.
    ///
    /// # Errors
    /// The snapshot is inconsistent.
    pub fn restore(snapshot: Snapshot) -> Result<Self, SnapshotError> {
        let Snapshot {
            applied,
            cluster_version,
            outcome_hash,
            newest_ended_lease,
            ..
        } = snapshot;
        let cluster = Arc::clone(&snapshot.cluster);
        let rollouts = snapshot.rollouts.iter().cloned().collect();
        let services = snapshot.into_services()?;

        Ok(Self {
            applied,
            cluster_version,
            outcome_hash,
            newest_ended_lease,
            addresses: AddressIndex::from_services(services.values().map(Arc::as_ref)),
            services,
            cluster,
            rollouts,
        })
    }
}
