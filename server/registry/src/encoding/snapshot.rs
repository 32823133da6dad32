//! Registry snapshots, for storage and for transfer between replicas.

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

/// An immutable copy of the registry at one log position. Creating one only copies pointers.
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

/// An error restoring an inconsistent snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("invalid snapshot at index {}: {problem}", .applied.index)]
pub struct SnapshotError {
    /// The snapshot's log position.
    pub applied: Position,
    /// A description of the inconsistency.
    pub problem: String,
}

impl Snapshot {
    /// Returns the position of the last entry included in the snapshot.
    pub fn applied(&self) -> Position {
        self.applied
    }

    /// Checks snapshot-wide invariants and indexes the services by name.
    ///
    /// Individual services were already validated during decoding.
    pub(crate) fn into_services(self) -> Result<OrdMap<ServiceName, Arc<Service>>, SnapshotError> {
        let applied = self.applied;
        let fail = |problem| Err(SnapshotError { applied, problem });
        if self.services.len() > SERVICES_MAX {
            return fail(format!("too many services ({})", self.services.len()));
        }

        if let Some(newer) = self
            .cluster
            .changes
            .iter()
            .map(|change| change.revision)
            .find(|revision| *revision > applied.revision())
        {
            return fail(format!(
                "the cluster history refers to future revision {newer}"
            ));
        }

        for rollout in &self.rollouts {
            let id = rollout.id;
            let newest = id.max(rollout.revision);
            if newest > applied.revision() {
                return fail(format!("rollout {id} refers to future revision {newest}"));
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
                return fail(format!("service {name} refers to future revision {newest}"));
            }
            if services.insert(name.clone(), service).is_some() {
                return fail(format!("duplicate service {name}"));
            }
        }
        Ok(services)
    }
}

impl Registry {
    /// Takes a snapshot of the current state.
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
    ///
    /// Fails if the snapshot is inconsistent.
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
