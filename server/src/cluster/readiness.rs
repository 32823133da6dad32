//! Checks that determine whether this replica can serve a request.

use std::time::Duration;

use tokio::time::Instant;
use tonic::Status;
use trimtab_registry::name::{GroupName, ServiceName};

use crate::auth::client_connection::ClientConnection;
use crate::cluster::Cluster;
use crate::cluster::size_quota;
use crate::errors::from_rejection;

impl Cluster {
    /// Returns the time left in a new registry's warmup period, or `None` if it isn't warming up. A
    /// restored registry has no warmup.
    pub(crate) fn warmup_remaining(&self) -> Option<Duration> {
        let remaining = self.warmup_until?.saturating_duration_since(Instant::now());
        (!remaining.is_zero()).then_some(remaining)
    }

    /// If this cluster was restored from a snapshot, returns the ID of the cluster that saved the
    /// snapshot. Otherwise returns 0.
    pub(crate) fn restored_from(&self) -> u64 {
        let status = self.raft.status();
        let members = &status.borrow().members;
        members.membership.restored_from()
    }

    /// Checks that an instance's request is meant for this cluster. An `expected_id` of 0 matches
    /// any cluster.
    ///
    /// # Errors
    ///
    /// Returns `UNAVAILABLE` if the cluster ID doesn't match.
    pub(crate) fn require_registry(
        &self,
        client: &ClientConnection,
        expected_id: u64,
    ) -> Result<(), Status> {
        let cluster_id = self.raft.cluster_id();
        if expected_id == 0 || expected_id == cluster_id {
            return Ok(());
        }

        // A request for another cluster suggests that this registry was created by accident while
        // the real one is still running, so record it. There are two exceptions. If this registry
        // replaces a lost one, instances keep sending the old ID until they have moved over. If
        // this cluster has several members, it must have been created on purpose.
        let replaces_lost_registry =
            self.warmup_remaining().is_some() || expected_id == self.restored_from();
        if !replaces_lost_registry && self.peers.ids().is_empty() {
            self.other_clusters
                .record_request(expected_id, client.name_and_address());
        }

        Err(Status::unavailable(format!(
            "replica {} belongs to cluster {cluster_id:016x}, but the request is for cluster \
             {expected_id:016x}; use another endpoint",
            self.id
        )))
    }

    /// Returns an error message if `group` is new and the registry has reached its size quota.
    pub(crate) fn quota_error(&self, service: &ServiceName, group: &GroupName) -> Option<String> {
        let snapshot_bytes = self.raft.status().borrow().snapshot_bytes;
        size_quota::error_for(snapshot_bytes, || self.raft.registry(), service, group)
    }

    /// Returns whether a subsequent read may be stale. Must be called before the read.
    pub(crate) fn possibly_stale(&self) -> bool {
        self.raft.may_be_stale() || !self.raft.can_serve()
    }

    /// See [`crate::raft::health::Health::is_isolated`].
    pub(crate) fn is_isolated(&self) -> bool {
        self.raft.health().borrow().is_isolated()
    }

    /// Checks readiness for `/readyz` and the gRPC health service.
    ///
    /// A restored replica reports ready before it serves callers, because instances have to reach
    /// it to re-register.
    ///
    /// # Errors
    ///
    /// Returns `UNAVAILABLE` with the reason the replica isn't ready.
    pub(crate) fn require_ready(&self) -> Result<(), Status> {
        if self.stop.is_cancelled() {
            return Err(Status::unavailable("the replica is shutting down"));
        }
        self.require_serving()
    }

    /// Returns the error for a service that's missing from this replica. Without a leader, the
    /// replica can't be sure that the service doesn't exist, and reports `UNAVAILABLE`.
    pub(crate) fn unknown_service(&self, service: &ServiceName) -> Status {
        if self.possibly_stale() {
            return Status::unavailable(format!(
                "service {service} was not found on replica {}, which has no leader and may be \
                 out of date; use another replica",
                self.id
            ));
        }
        from_rejection(self.raft.registry().missing_route(service).into())
    }

    /// Returns the time left for instances to re-register after a restore, or `None` if the replica
    /// isn't waiting for them.
    pub(crate) fn settle_remaining(&self) -> Option<Duration> {
        let remaining = self.settles_at?.saturating_duration_since(Instant::now());
        (!remaining.is_zero()).then_some(remaining)
    }

    /// After a restore, checks that instances missing from the snapshot have had time to
    /// re-register.
    ///
    /// # Errors
    ///
    /// Returns `UNAVAILABLE` while the replica is still waiting for instances, so that callers keep
    /// using their last views.
    pub(crate) fn require_settled(&self) -> Result<(), Status> {
        let Some(remaining) = self.settle_remaining() else {
            return Ok(());
        };
        Err(Status::unavailable(format!(
            "replica {} was restored from a snapshot and will serve callers in {} s, once \
             instances have re-registered",
            self.id,
            remaining.as_secs() + 1
        )))
    }

    /// Checks that this replica can serve clients. See [`crate::raft::serving`].
    ///
    /// # Errors
    ///
    /// Returns `UNAVAILABLE` if clients should use another replica.
    pub(crate) fn require_serving(&self) -> Result<(), Status> {
        let health = self.raft.health().borrow().clone();
        if health.is_ready() {
            return Ok(());
        }

        if let Some(reason) = health.failure {
            return Err(Status::unavailable(reason));
        }
        if !health.has_caught_up {
            return Err(self.not_caught_up_error());
        }
        Err(Status::unavailable(format!(
            "replica {} is failing to receive or persist the latest changes; use another \
             replica, and run `trimtab cluster status` for details",
            self.id
        )))
    }

    /// Checks that this replica has caught up since startup.
    ///
    /// # Errors
    ///
    /// Returns `UNAVAILABLE` if the replica is still catching up, because its data may be stale.
    pub(crate) fn require_caught_up(&self) -> Result<(), Status> {
        if self.raft.status().borrow().caught_up {
            return Ok(());
        }
        Err(self.not_caught_up_error())
    }

    fn not_caught_up_error(&self) -> Status {
        Status::unavailable(format!(
            "replica {} has not caught up since it started; use another replica or retry shortly",
            self.id
        ))
    }
}
