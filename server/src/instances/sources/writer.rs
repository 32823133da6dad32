//! Reconciles a service's instances with the set sent by a source.
//!
//! A source's permission to write to a service is part of the replicated state, so it's checked by
//! the state machine rather than here.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::sync::OwnedMutexGuard;
use tonic::Status;
use tracing::Instrument as _;
use trimtab_proto::v1::{
    KnownService, RejectedInstance, ServiceInstances, SourceInstance, SourceServices, SyncResult,
};
use trimtab_registry::command::{Command, SyncInstances, SyncedInstance};
use trimtab_registry::instance::Instance;
use trimtab_registry::name::{InstanceId, ServiceName};
use trimtab_registry::outcome::Outcome;
use trimtab_registry::rejection::Invalid;
use trimtab_registry::state::Registry;
use trimtab_registry::text::Identity;

use crate::advice;
use crate::cluster::Cluster;
use crate::convert;
use crate::errors::{from_invalid, from_rejection, unexpected_outcome};
use crate::instances::Instances;
use crate::instances::sources::{CloseReason, StreamKey};
use crate::wall_clock;

/// Writes instances on behalf of one source stream.
#[derive(Clone)]
pub(crate) struct SourceWriter {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) instances: Arc<Instances>,
    pub(crate) key: StreamKey,
    pub(crate) identity: Identity,
}

/// Why an instance was rejected before reaching the state machine.
#[derive(Debug, thiserror::Error)]
enum InstanceError {
    #[error("cannot keep the attributes of an unregistered instance")]
    Unregistered,
    #[error(transparent)]
    Invalid(#[from] Invalid),
    #[error("duplicate instance ID")]
    DuplicateId,
    #[error("{0}")]
    Quota(String),
}

impl SourceWriter {
    /// Updates the registry to match `set`. Invalid instances are rejected individually, without
    /// affecting the rest.
    ///
    /// # Cancel safety
    ///
    /// Once started, the write completes in the background even if this future is dropped.
    pub(crate) async fn write(self, set: ServiceInstances) -> Result<SyncResult, Status> {
        // Spawn a task so that the lock is held until the commands are applied, even if the stream
        // breaks.
        let write = async move {
            let _lock = self.lock().await?;
            self.write_locked(set).await
        };
        let task = tokio::spawn(write.in_current_span());
        task.await
            .map_err(|error| Status::unavailable(error.to_string()))?
    }

    /// Removes this source's instances from every service that isn't in `kept`.
    pub(crate) async fn remove_others(self, kept: SourceServices) -> Result<(), Status> {
        // The previously active stream may still be adding a service. Wait for that write before
        // reading the registry.
        drop(self.lock().await?);

        let registry = self.cluster.raft.registry();
        let kept: BTreeSet<String> = kept.services.into_iter().collect();
        let others: Vec<String> = registry
            .services_for_source(&self.key.source)
            .map(|service| service.name().to_string())
            .filter(|name| !kept.contains(name))
            .collect();

        for service in others {
            let empty = ServiceInstances {
                service,
                ..ServiceInstances::default()
            };
            self.clone().write(empty).await?;
        }
        Ok(())
    }

    /// Acquires the source's write lock. Fails if the stream isn't active.
    async fn lock(&self) -> Result<OwnedMutexGuard<()>, Status> {
        let lock_if_active = || {
            let lock = self.instances.sources.write_lock(&self.key);
            lock.map_err(|reason| close_status(&self.cluster, reason))
        };
        let guard = lock_if_active()?.lock_owned().await;

        // The stream may have been replaced while waiting for the lock.
        lock_if_active()?;
        Ok(guard)
    }

    async fn write_locked(&self, set: ServiceInstances) -> Result<SyncResult, Status> {
        let mut result = SyncResult {
            service: set.service,
            ..SyncResult::default()
        };
        let service = match convert::parse_new_service(&result.service) {
            Ok(service) => service,
            Err(invalid) => {
                let reject = |wire| rejected_instance(&instance_id(wire), &invalid);
                result.rejected = set.instances.iter().map(reject).collect();
                return Ok(result);
            }
        };

        let handle = &self.cluster.raft;
        let at = wall_clock::now();
        let is_from_other_cluster = |known: &KnownService| {
            known
                .route
                .as_ref()
                .is_some_and(|route| route.cluster_id != handle.cluster_id())
        };
        let known = set
            .known
            .filter(is_from_other_cluster)
            .map(|known| convert::parse_reported_service(known, at));

        let mut put = self.validate_instances(&service, set.instances, &mut result.rejected);
        if self.key.source.is_link() {
            for local in handle.registry().take_local_addresses(&service, &mut put) {
                let reason = format!(
                    "address {} is already used by an instance in this region",
                    local.address
                );
                result
                    .rejected
                    .push(rejected_instance(local.id.as_str(), &reason));
            }
        }

        let full_set = SyncInstances {
            term: self.key.term,
            source: self.key.source.clone(),
            put,
            service,
            remove: Vec::new(),
            known: known.transpose().map_err(from_invalid)?.map(Box::new),
            identity: self.identity.clone(),
            at,
        };
        let chunks = handle.read(|registry| registry.plan_sync(full_set));
        for mut chunk in chunks.await? {
            chunk
                .remove
                .retain(|id| self.may_remove(&chunk.service, id));
            self.write_chunk(chunk, &mut result).await?;
        }
        Ok(result)
    }

    /// Writes one chunk of the diff, recording its revision and any rejected instances in `result`.
    async fn write_chunk(
        &self,
        chunk: SyncInstances,
        result: &mut SyncResult,
    ) -> Result<(), Status> {
        let handle = &self.cluster.raft;

        // Do a dry run first, so that a command that changes nothing isn't written to the Raft log.
        let plan = move |registry: &Registry| {
            let command = Command::SyncInstances(chunk);
            registry.plan(&command).map(|outcome| (command, outcome))
        };
        let (command, mut outcome) = handle.read(plan).await?.map_err(from_rejection)?;
        if matches!(outcome, Outcome::Synced { changed: true, .. }) {
            outcome = handle.propose(command).await?;
        }

        let Outcome::Synced {
            revision,
            rejected: rejections,
            ..
        } = outcome
        else {
            return Err(unexpected_outcome(&outcome));
        };
        result.revision = revision.0;
        for (id, reason) in &rejections {
            result
                .rejected
                .push(rejected_instance(id.as_str(), advice::text(&reason.into())));
        }
        Ok(())
    }

    /// Returns `true` if the instance belongs to this source and the stream has a complete view of
    /// the instance's namespace.
    fn may_remove(&self, service: &ServiceName, id: &InstanceId) -> bool {
        let Some(instance) = self.registered_instance(service, id) else {
            return false;
        };
        instance.origin().is_some_and(|origin| {
            self.instances
                .sources
                .is_synced(&self.key, &origin.from.namespace)
        })
    }

    fn registered_instance(&self, service: &ServiceName, id: &InstanceId) -> Option<Arc<Instance>> {
        let registry = self.cluster.raft.registry();
        registry
            .service(service)?
            .instance(id)
            .filter(|instance| instance.is_from_source(&self.key.source))
            .cloned()
    }

    /// Copies the stored attributes into `wire` if it sets `keep_attributes`. Returns `None` if
    /// there is no registered instance to copy from.
    fn fill_stored_attributes(
        &self,
        service: &ServiceName,
        mut wire: SourceInstance,
    ) -> Option<SourceInstance> {
        if wire.keep_attributes {
            let sent = wire.instance.as_mut()?;
            let id: InstanceId = sent.id.parse().ok()?;
            let stored = self.registered_instance(service, &id)?;

            let status = sent.status;
            *sent = convert::instance(&stored);
            sent.status = status;
            wire.tls = stored.tls_identity().is_some();
        }
        Some(wire)
    }

    /// Validates and converts `instances`, adding the invalid ones to `rejections`.
    fn validate_instances(
        &self,
        service: &ServiceName,
        instances: Vec<SourceInstance>,
        rejections: &mut Vec<RejectedInstance>,
    ) -> Vec<SyncedInstance> {
        let mut ids = BTreeSet::new();
        let mut valid = Vec::new();
        for wire in instances {
            let id = instance_id(&wire);
            match self.validate_instance(service, wire, &mut ids) {
                Ok(instance) => valid.push(instance),
                Err(reason) => rejections.push(rejected_instance(&id, reason)),
            }
        }
        valid
    }

    /// Validates and converts one instance, adding its ID to `ids` to detect duplicates.
    fn validate_instance(
        &self,
        service: &ServiceName,
        wire: SourceInstance,
        ids: &mut BTreeSet<InstanceId>,
    ) -> Result<SyncedInstance, InstanceError> {
        let wire = self
            .fill_stored_attributes(service, wire)
            .ok_or(InstanceError::Unregistered)?;
        let instance = convert::parse_synced_instance(service, wire)?;
        self.instances.addresses.check(&instance.address)?;

        if !ids.insert(instance.id.clone()) {
            return Err(InstanceError::DuplicateId);
        }
        if let Some(message) = self.cluster.quota_error(service, &instance.group) {
            return Err(InstanceError::Quota(message));
        }
        Ok(instance)
    }
}

fn instance_id(wire: &SourceInstance) -> String {
    let instance = wire.instance.as_ref();
    instance.map_or_else(String::new, |instance| instance.id.clone())
}

fn rejected_instance(id: &str, reason: impl ToString) -> RejectedInstance {
    RejectedInstance {
        instance_id: id.to_owned(),
        reason: reason.to_string(),
    }
}

pub(crate) fn close_status(cluster: &Cluster, reason: CloseReason) -> Status {
    match reason {
        CloseReason::NotLeader => Status::unavailable(format!(
            "replica {} is not the leader; use another endpoint",
            cluster.id
        )),
        CloseReason::Replaced => {
            Status::aborted("this stream is not the source's active stream; open a new one")
        }
    }
}
