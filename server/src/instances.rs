//! How instances stay in the registry: leases, the streams of sources, and the ends of drains.

use std::sync::Arc;

use parking_lot::Mutex;
use trimtab_registry::replica::ReplicaId;

use self::imported::ImportStatus;
use self::lease::forward::{self, Forwarder};
use self::lease::keepalive::KeepaliveStreams;
use self::lease::lessor_task::LessorTask;
use self::lease::{LeaseSettings, retirement};
use self::sources::SourceStreams;
use crate::callers::Callers;
use crate::cluster::Cluster;
use crate::tasks::Supervisor;

mod broken_links;
mod drain_expiry;
pub mod imported;
pub mod lease;
pub mod sources;
pub(crate) mod writer;

/// The state about instances that the tasks and the APIs of a replica share.
#[derive(Debug)]
pub(crate) struct Instances {
    pub(crate) keepalives: Arc<KeepaliveStreams>,
    /// Expires leases while this replica leads.
    pub(crate) lessor: Arc<LessorTask>,
    pub(crate) sources: SourceStreams,
    pub(crate) imported: Mutex<ImportStatus>,
}

impl Instances {
    /// The handle exists before Raft starts, because applied log entries update the leases. Pass
    /// the forwarder to [`Instances::start`].
    pub(crate) fn new(
        replica_id: ReplicaId,
        settings: LeaseSettings,
    ) -> (Arc<Instances>, Forwarder) {
        let lessor = Arc::new(LessorTask::new(settings));
        let (sender, forwarder) = forward::forwarder();
        let instances = Instances {
            keepalives: KeepaliveStreams::new(replica_id, Arc::clone(&lessor), sender),
            lessor,
            sources: SourceStreams::default(),
            imported: Mutex::default(),
        };
        (Arc::new(instances), forwarder)
    }

    pub(crate) fn start(
        self: &Arc<Self>,
        tasks: &Supervisor,
        cluster: &Arc<Cluster>,
        callers: &Callers,
        forwarder: Forwarder,
    ) {
        // Without these two, the replica would keep dead instances, or let live ones expire.
        let lessor = || Arc::clone(&self.lessor);
        tasks.essential("lessor", lessor().run(cluster.raft.clone()));
        tasks.essential(
            "keepalive-forwarder",
            forwarder.run(lessor(), cluster.raft.clone(), cluster.peers.clone()),
        );

        let state = (
            Arc::clone(&self.keepalives),
            Arc::clone(&callers.ack_collector),
        );
        tasks.restarting("teardowns", &state, |(keepalives, acks)| {
            retirement::end_drains(keepalives, acks)
        });

        tasks.restarting("drain-expiry", cluster, drain_expiry::run);

        let state = (Arc::clone(self), Arc::clone(cluster));
        tasks.restarting("broken-links", &state, |(instances, cluster)| async move {
            let run = |term| broken_links::run(Arc::clone(&instances), Arc::clone(&cluster), term);
            cluster.raft.run_while_leader(run).await;
        });
    }
}
