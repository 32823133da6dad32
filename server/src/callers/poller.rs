//! Follows the numbers of callers at all replicas, to notice when callers are lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::Instant;
use trimtab_proto::internal::v1::{Failure, HeartbeatRequest, HeartbeatResponse};
use trimtab_registry::replica::ReplicaId;

use crate::callers::connected::{ConnectedCallers, Protocol};
use crate::callers::counts::CallerCounts;
use crate::callers::lost_callers::{LostCallers, PollResult};
use crate::callers::wait_after_loss::{CLIENT_RECONNECT_WINDOW, Cause, Loss};
use crate::raft::status::ConsensusStatus;
use crate::raft::transport::Peers;
use crate::raft::transport::heartbeat::{HEARTBEAT_INTERVAL, PeerState, Reachability};
use crate::tasks::ticks;

#[derive(Debug)]
pub struct Poller {
    /// Random id of this run of the process.
    run: u64,
    started: Instant,
    callers: Arc<ConnectedCallers>,
    peers: Peers,
    status: watch::Receiver<ConsensusStatus>,
    lost: Mutex<LostCallers>,
}

/// The counts of each other replica, by the id of the replica.
type ParsedCounts = BTreeMap<ReplicaId, PeerCounts>;

/// The counts of one replica. They are parsed again only when `run` or `version` changes.
#[derive(Default)]
struct PeerCounts {
    run: u64,
    version: u64,
    counts: CallerCounts,
}

impl Poller {
    pub fn new(
        status: watch::Receiver<ConsensusStatus>,
        started: Instant,
        lost: LostCallers,
        callers: Arc<ConnectedCallers>,
        peers: Peers,
    ) -> Poller {
        Poller {
            run: rand::random(),
            started,
            callers,
            peers,
            status,
            lost: Mutex::new(lost),
        }
    }

    /// Runs until it is cancelled. After a restore, callers cannot connect before `settles_at`.
    pub async fn run(self: Arc<Poller>, settles_at: Option<Instant>) {
        let mut ticks = ticks(HEARTBEAT_INTERVAL);
        let mut parsed = ParsedCounts::new();
        let mut table = self.peers.table();
        loop {
            ticks.tick().await;

            // When a replica dies, its callers can connect here a moment later. They would count
            // twice: in the local counts, and in an older answer of the dead replica. So the local
            // counts are taken first, and all answers must be newer than they are.
            let counted_at = Instant::now();
            let (_, counts) = self.callers.counts();
            let is_old = |peer: &PeerState| {
                peer.reach == Reachability::Responsive && peer.last_response_at < counted_at
            };
            drop(table.wait_for(|table| !table.values().any(is_old)).await);

            let Some((results, mut quorum)) = self.results(counts, &mut parsed) else {
                continue;
            };
            // Callers cannot connect yet. With an empty quorum, their time to return does not run.
            if settles_at.is_some_and(|at| Instant::now() < at) {
                quorum.clear();
            }
            self.lost().update(self.now(), results, &quorum);
        }
    }

    /// The state of all members, and the quorum that they know. `None` while the first heartbeat to
    /// a member is on its way.
    fn results(
        &self,
        counts: CallerCounts,
        parsed: &mut ParsedCounts,
    ) -> Option<(BTreeMap<ReplicaId, PollResult>, BTreeSet<ReplicaId>)> {
        let table = self.peers.table().borrow().clone();
        let others = self.peers.ids();
        parsed.retain(|id, _| others.contains(id));

        let run = self.run;
        let mut results =
            BTreeMap::from([(self.peers.local().id, PollResult::Running { run, counts })]);
        let mut quorum: BTreeSet<ReplicaId> = self.quorum().into_iter().collect();
        for id in others {
            let peer = table.get(&id)?;
            let last = &peer.last;
            if peer.reach == Reachability::Responsive {
                quorum.extend(last.quorum.iter().copied().map(ReplicaId));
            }

            let result = match peer.reach {
                Reachability::Unresponsive => PollResult::Unresponsive,
                Reachability::Exited => PollResult::Stopped,
                Reachability::Responsive if last.is_stopping => PollResult::Stopped,
                Reachability::Responsive => {
                    let known = parsed.entry(id).or_default();
                    if known.run != last.run || known.version != last.version {
                        *known = PeerCounts {
                            run: last.run,
                            version: last.version,
                            counts: CallerCounts::from_messages(last.counts.clone()),
                        };
                    }
                    PollResult::Running {
                        run: last.run,
                        counts: known.counts.clone(),
                    }
                }
            };
            results.insert(id, result);
        }
        Some((results, quorum))
    }

    /// The fields of the answer to a heartbeat that are about callers.
    pub fn handle_heartbeat(&self, request: &HeartbeatRequest) -> HeartbeatResponse {
        let (version, counts) = self.callers.counts();
        let is_known = (request.known_run, request.known_version) == (self.run, version);
        HeartbeatResponse {
            run: self.run,
            version,
            counts: if is_known {
                Vec::new()
            } else {
                counts.to_messages()
            },
            quorum: self.quorum().into_iter().map(u64::from).collect(),
            ..HeartbeatResponse::default()
        }
    }

    /// Tells the other members why this run of the replica stops.
    pub async fn report_failure(&self, error: String) {
        self.peers
            .report_failure(Failure {
                run: self.run,
                error,
            })
            .await;
    }

    /// The other replicas that answered the last heartbeat.
    pub fn running_peers(&self) -> Vec<ReplicaId> {
        self.lost().running_peers()
    }

    /// The losses that this replica knows.
    pub fn losses(&self) -> Vec<Loss> {
        self.lost().losses(self.now())
    }

    /// The loss at a replica that has just failed to answer a request.
    pub fn outage(&self, replica: ReplicaId) -> Loss {
        self.lost().outage(self.now(), replica)
    }

    /// Whether a replica that does not answer may have had callers in the last seconds.
    pub fn was_serving(&self, replica: ReplicaId) -> bool {
        self.outage(replica).age < CLIENT_RECONNECT_WINDOW
    }

    /// Records all local callers as lost. This must be called before the replica ends all streams
    /// of its callers.
    pub fn stopping(&self) {
        let (_, counts) = self.callers.counts();
        self.lost()
            .record_local(self.now(), Cause::Stopped, &counts);
    }

    /// Records the loss of the xDS port. This must be called before the replica ends the streams of
    /// its xDS callers.
    pub fn on_xds_port_closing(&self) {
        let (_, counts) = self.callers.counts();
        self.lost()
            .record_local(self.now(), Cause::XdsPortClosed, &counts);
    }

    /// The losses to store for the time after a restart.
    pub fn losses_to_persist(&self) -> Vec<Loss> {
        // This works on a copy, so that the lock is free while many counts are added.
        let lost = self.lost().clone();
        let now = self.now();
        let (_, counts) = self.callers.counts();
        lost.losses_to_persist(now, &counts)
    }

    /// Members that take part in consensus, as far as this replica knows.
    fn quorum(&self) -> Vec<ReplicaId> {
        let status = self.status.borrow();
        let followers = status.followers.iter().copied();
        followers.chain(status.leader()).collect()
    }

    /// Locks the lost callers. If this replica has refused callers since the last call, that is
    /// recorded first, so that no reader misses the loss.
    fn lost(&self) -> MutexGuard<'_, LostCallers> {
        let mut lost = self.lost.lock();
        for (protocol, cause) in [
            (Protocol::Watch, Cause::Shed),
            (Protocol::Xds, Cause::ShedXds),
        ] {
            if self.callers.take_shed(protocol) {
                lost.record_local(self.now(), cause, &CallerCounts::default());
            }
        }
        lost
    }

    fn now(&self) -> Duration {
        self.started.elapsed()
    }
}
