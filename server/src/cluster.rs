//! This replica as a member of its cluster: its readiness, the other members, and their version.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::info;
use trimtab_registry::replica::ReplicaId;

use self::size_quota::Quota;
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
pub mod size_quota;
mod version;

/// How long a registry that was created without data counts as new. Instances of a lost registry
/// need a few seconds to register again.
pub const WARMUP_PERIOD: Duration = Duration::from_secs(10);

/// The state that the other parts of a replica need of the cluster: Raft, the peers, and the
/// readiness.
#[derive(Debug)]
pub(crate) struct Cluster {
    /// The id of this replica.
    pub(crate) id: ReplicaId,
    /// Proposes commands and reads the registry.
    pub(crate) raft: Handle,
    /// Connections to the other replicas.
    pub(crate) peers: Peers,
    pub(crate) disk: DiskUsageMeter,
    /// Detects other clusters that know this replica.
    pub(crate) other_clusters: OtherClusters,
    /// The replicas whose outcome hash differs from this one's.
    pub(crate) diverged_peers: Mutex<BTreeSet<ReplicaId>>,
    pub(crate) started: Instant,
    /// The end of [`WARMUP_PERIOD`], if this process created the registry.
    pub(crate) warmup_until: Option<Instant>,
    /// After a restore: the time from which views are served.
    pub(crate) settles_at: Option<Instant>,
    /// Cancelled when the replica stops or was removed. It ends all streams.
    pub(crate) stop: CancellationToken,
    quota: Quota,
    /// One permit for each snapshot that is being sent.
    saves: Arc<Semaphore>,
}

/// How this process has started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Startup {
    pub(crate) at: Instant,
    /// Whether this process has created the cluster.
    pub(crate) is_new_cluster: bool,
    /// After a restore: the time that instances get to register again.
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
                "restored from a snapshot; callers get no answers until instances have registered \
                 again"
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
            quota: Quota::default(),
            saves: Arc::new(Semaphore::new(save_snapshot::SAVES_MAX)),
        });

        tasks.restarting("heartbeats", &cluster.peers, Peers::send_heartbeats);
        tasks.restarting("health", &cluster.raft, Handle::check_health);
        tasks.restarting("removal-check", &cluster, removed_member::watch_for_removal);
        tasks.restarting("stop-at-removal", &cluster, Cluster::stop_when_removed);
        tasks.restarting("outcome-check", &cluster, outcomes::compare);

        cluster
    }

    /// Ends the streams of callers and instances when this replica was removed, so that they move
    /// to other replicas. The replica itself may have to run a little longer (`raft::removal`).
    async fn stop_when_removed(self: Arc<Self>) {
        let mut status = self.raft.status();
        if status.wait_for(|status| status.removed).await.is_ok() {
            self.stop.cancel();
        }
    }
}
