//! Cluster membership, readiness and upgrades.
//!
//! `Cluster` bundles the Raft handle and peer connections for the components above it, which use
//! its readiness checks to decide whether to serve a request. Membership changes are accepted on
//! any replica and run on the leader. Background tasks send heartbeats to peers, detect diverged
//! state and stop this replica if it's removed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::info;
use trimtab_registry::replica::ReplicaId;

use crate::raft::handle::Handle;
use crate::raft::other_clusters::OtherClusters;
use crate::raft::storage::disk_usage::DiskUsageMeter;
use crate::raft::transport::Peers;
use crate::tasks::Supervisor;

pub(crate) mod members;
mod outcomes;
mod readiness;
mod removed_member;
pub(crate) mod save_snapshot;
pub(crate) mod size_quota;
mod version;

/// How long a newly created, empty registry is considered to be warming up. The new registry may be
/// replacing one whose data was lost, in which case instances need a few seconds to re-register.
pub const WARMUP_PERIOD: Duration = Duration::from_secs(10);

/// Gives other components access to Raft, the peers and this replica's readiness.
#[derive(Debug)]
pub(crate) struct Cluster {
    /// This replica's ID.
    pub(crate) id: ReplicaId,
    /// Proposes commands and reads the registry.
    pub(crate) raft: Handle,
    /// Connections to the other replicas.
    pub(crate) peers: Peers,
    pub(crate) disk: DiskUsageMeter,
    /// Tracks other clusters that consider this replica a member.
    pub(crate) other_clusters: OtherClusters,
    /// Peers that applied the same log as this replica but got different results, according to
    /// their outcome hashes.
    pub(crate) diverged_peers: Mutex<BTreeSet<ReplicaId>>,
    pub(crate) started: Instant,
    /// When [`WARMUP_PERIOD`] ends, if this process created the registry.
    pub(crate) warmup_until: Option<Instant>,
    /// When to start serving views after a restore.
    pub(crate) settles_at: Option<Instant>,
    /// Canceled on shutdown or removal from the cluster, which ends all streams.
    pub(crate) stop: CancellationToken,
    /// Limits concurrent snapshot downloads.
    saves: Arc<Semaphore>,
}

/// Describes how this process started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Startup {
    pub(crate) at: Instant,
    /// Whether this process created the cluster.
    pub(crate) is_new_cluster: bool,
    /// How long to let instances re-register after a restore.
    pub(crate) settle_time: Option<Duration>,
}

impl Cluster {
    pub(crate) fn start(
        tasks: &Supervisor,
        raft: Handle,
        peers: Peers,
        disk: DiskUsageMeter,
        startup: Startup,
        stop: CancellationToken,
    ) -> Arc<Cluster> {
        if let Some(settle) = startup.settle_time {
            info!(
                ?settle,
                "restored from a snapshot; waiting for instances to re-register before serving \
                 callers"
            );
        }

        let cluster = Arc::new(Cluster {
            id: peers.local().id,
            raft,
            peers,
            disk,
            other_clusters: OtherClusters::default(),
            diverged_peers: Mutex::default(),
            started: startup.at,
            warmup_until: startup.is_new_cluster.then_some(startup.at + WARMUP_PERIOD),
            settles_at: startup.settle_time.map(|settle| startup.at + settle),
            stop,
            saves: Arc::new(Semaphore::new(save_snapshot::SAVES_MAX)),
        });

        tasks.spawn_restarting("heartbeats", &cluster.peers, Peers::send_heartbeats);
        tasks.spawn_restarting("health", &cluster.raft, Handle::check_health);
        tasks.spawn_restarting("removal-check", &cluster, removed_member::watch_for_removal);
        tasks.spawn_restarting("stop-at-removal", &cluster, Cluster::stop_when_removed);
        tasks.spawn_restarting("outcome-check", &cluster, outcomes::compare);

        cluster
    }

    /// Ends caller and instance streams once this replica is removed, so that they fail over. The
    /// replica itself may need to keep running a little longer (see `raft::removal`).
    async fn stop_when_removed(self: Arc<Self>) {
        let mut status = self.raft.status();
        if status.wait_for(|status| status.removed).await.is_ok() {
            self.stop.cancel();
        }
    }
}
