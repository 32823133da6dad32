//! Instance lifecycle: registration, leases, sources and drain expiry.
//!
//! Instances enter the registry in two ways. Those that register themselves go through `writer` and
//! hold a lease, which expires unless keepalives renew it (`lease`). Those that come from a source,
//! such as a Kubernetes cluster, have no lease: the source streams its complete instance sets to
//! the leader, which commits the differences (`sources`).
//!
//! Keepalives, deadlines and source streams live only in memory. The leader turns them into Raft
//! commands, and an instance changes state only when such a command is applied.

use std::sync::Arc;

use parking_lot::Mutex;
use trimtab_registry::replica::ReplicaId;

use self::address_policy::AddressPolicy;
use self::imported::ImportStatus;
use self::lease::forward::{self, Forwarder};
use self::lease::keepalive::KeepaliveStreams;
use self::lease::lessor_task::LessorTask;
use self::lease::{LeaseSettings, retirement};
use self::sources::SourceStreams;
use crate::callers::Callers;
use crate::cluster::Cluster;
use crate::tasks::Supervisor;

pub mod address_policy;
mod broken_links;
mod drain_expiry;
pub mod imported;
pub mod lease;
pub mod sources;
pub(crate) mod writer;

/// Instance state shared by a replica's background tasks and API handlers.
#[derive(Debug)]
pub(crate) struct Instances {
    pub(crate) addresses: AddressPolicy,
    pub(crate) keepalives: Arc<KeepaliveStreams>,
    /// Expires leases while this replica is the leader.
    pub(crate) lessor: Arc<LessorTask>,
    pub(crate) sources: SourceStreams,
    pub(crate) imported: Mutex<ImportStatus>,
}

impl Instances {
    /// Creates the handle, along with the forwarder to pass to [`Instances::start`].
    ///
    /// Call this before starting Raft, because applying log entries updates the leases.
    pub(crate) fn new(
        replica_id: ReplicaId,
        settings: LeaseSettings,
        addresses: AddressPolicy,
    ) -> (Arc<Instances>, Forwarder) {
        let lessor = Arc::new(LessorTask::new(settings));
        let (sender, forwarder) = forward::forwarder();
        let instances = Instances {
            addresses,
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
        // Both tasks are essential: dead instances would linger without the lessor, and live ones
        // would expire without the forwarder.
        let lessor = || Arc::clone(&self.lessor);
        tasks.spawn_essential("lessor", lessor().run(cluster.raft.clone()));
        tasks.spawn_essential(
            "keepalive-forwarder",
            forwarder.run(lessor(), cluster.raft.clone(), cluster.peers.clone()),
        );

        let state = (
            Arc::clone(&self.keepalives),
            Arc::clone(&callers.ack_collector),
        );
        tasks.spawn_restarting("teardowns", &state, |(keepalives, acks)| {
            retirement::end_drains(keepalives, acks)
        });

        tasks.spawn_restarting("drain-expiry", cluster, drain_expiry::run);

        let state = (Arc::clone(self), Arc::clone(cluster));
        tasks.spawn_restarting("broken-links", &state, |(instances, cluster)| async move {
            let run = |term| broken_links::run(Arc::clone(&instances), Arc::clone(&cluster), term);
            cluster.raft.run_while_leader(run).await;
        });
    }
}
