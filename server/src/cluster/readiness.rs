//! Checks whether this replica may answer a request, and says why if it may not.

use std::time::Duration;

use tokio::time::Instant;
use tonic::Status;
use trimtab_registry::name::{GroupName, ServiceName};

use crate::auth::client_connection::ClientConnection;
use crate::cluster::Cluster;
use crate::cluster::size_quota::SnapshotSize;
use crate::errors::from_rejection;

impl Cluster {
    /// How long the registry still counts as new. `None` if it does not, or was restored.
    pub(crate) fn warmup_remaining(&self) -> Option<Duration> {
        let remaining = self.warmup_until?.saturating_duration_since(Instant::now());
        (!remaining.is_zero()).then_some(remaining)
    }

    /// The cluster whose snapshot this one was restored from. 0: none.
    pub(crate) fn restored_from(&self) -> u64 {
        let status = self.raft.status();
        let members = &status.borrow().members;
        members.membership.restored_from()
    }

    /// Checks that the request of an instance is meant for this registry. `expected_id` is its cluster
    /// id; 0 matches any.
    ///
    /// # Errors
    /// UNAVAILABLE if it names another cluster.
    pub(crate) fn require_registry(
        &self,
        client: &ClientConnection,
        expected_id: u64,
    ) -> Result<(), Status> {
        let cluster_id = self.raft.cluster_id();
        if expected_id == 0 || expected_id == cluster_id {
            return Ok(());
        }

        // The request is recorded as a sign that this registry was created by mistake beside
        // another one. Two cases are no such sign: instances of a lost registry send its id until
        // they have moved to this one, and a cluster with several members was created on purpose.
        let is_lost = self.warmup_remaining().is_some() || expected_id == self.restored_from();
        if !is_lost && self.peers.ids().is_empty() {
            self.other_clusters
                .record_request(expected_id, client.name_and_address());
        }

        Err(Status::unavailable(format!(
            "replica {} belongs to cluster {cluster_id:016x}, and the request is for cluster {expected_id:016x}: use another endpoint",
            self.id
        )))
    }

    /// The reason to refuse a new group because the registry has reached its quota. `None` if the
    /// group exists already or there is room.
    pub(crate) fn quota_error(&self, service: &ServiceName, group: &GroupName) -> Option<String> {
        let status = self.raft.status();
        let snapshot = {
            let status = status.borrow();
            SnapshotSize {
                index: status.snapshot_index,
                bytes: status.snapshot_bytes,
            }
        };
        self.quota
            .error_for(snapshot, || self.raft.registry(), service, group)
    }

    /// Whether data read from now on may be stale. Call it before the read.
    pub(crate) fn possibly_stale(&self) -> bool {
        self.raft.may_be_stale() || !self.raft.can_serve()
    }

    /// See [`crate::raft::health::Health::is_isolated`].
    pub(crate) fn is_isolated(&self) -> bool {
        self.raft.health().borrow().is_isolated()
    }

    /// The readiness check of `/readyz` and of gRPC health. A restored replica is ready before it
    /// answers callers, because instances must reach it to register again.
    ///
    /// # Errors
    /// UNAVAILABLE with the reason why the replica is not ready.
    pub(crate) fn require_ready(&self) -> Result<(), Status> {
        if self.stop.is_cancelled() {
            return Err(Status::unavailable("the replica is stopping"));
        }
        self.require_serving()
    }

    /// The error for a service that this replica does not have. Only a replica with a leader knows
    /// that it does not exist.
    pub(crate) fn unknown_service(&self, service: &ServiceName) -> Status {
        if self.possibly_stale() {
            return Status::unavailable(format!(
                "replica {} does not know service {service}, but it has no leader and may be behind; use another replica",
                self.id
            ));
        }
        from_rejection(self.raft.registry().missing_route(service).into())
    }

    /// After a restore: the time left for instances that are not in the snapshot to register.
    /// `None` afterwards.
    pub(crate) fn settle_remaining(&self) -> Option<Duration> {
        let remaining = self.settles_at?.saturating_duration_since(Instant::now());
        (!remaining.is_zero()).then_some(remaining)
    }

    /// # Errors
    /// UNAVAILABLE after a restore, until instances that are not in the snapshot had time to
    /// register. Meanwhile callers keep their last views.
    pub(crate) fn require_settled(&self) -> Result<(), Status> {
        let Some(remaining) = self.settle_remaining() else {
            return Ok(());
        };
        Err(Status::unavailable(format!(
            "replica {} was restored from a snapshot. It answers callers in {} s, when instances have registered again",
            self.id,
            remaining.as_secs() + 1
        )))
    }

    /// # Errors
    /// UNAVAILABLE if clients must use another replica. See [`crate::raft::serving`].
    pub(crate) fn require_serving(&self) -> Result<(), Status> {
        let health = self.raft.health().borrow().clone();
        if health.is_ready() {
            return Ok(());
        }

        if let Some(reason) = health.failure {
            return Err(Status::unavailable(reason));
        }
        if !health.has_caught_up {
            return Err(self.not_caught_up());
        }
        Err(Status::unavailable(format!(
            "replica {} does not get or cannot store the newest changes; use another replica. \
             `trimtab cluster status` shows why",
            self.id
        )))
    }

    /// # Errors
    /// UNAVAILABLE until this replica has caught up after its start. Its data may be old.
    pub(crate) fn require_caught_up(&self) -> Result<(), Status> {
        if self.raft.status().borrow().caught_up {
            return Ok(());
        }
        Err(self.not_caught_up())
    }

    fn not_caught_up(&self) -> Status {
        Status::unavailable(format!(
            "replica {} has started and has not caught up yet; use another replica, or try again \
             in a moment",
            self.id
        ))
    }
}
