//! Monitors every replica's caller counts through peer heartbeats, to detect lost callers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::Instant;
use trimtab_proto::internal::v1::{Failure, HeartbeatRequest, HeartbeatResponse};
use trimtab_registry::replica::ReplicaId;

use crate::callers::connected::{ConnectedCallers, Protocol, VersionedCounts};
use crate::callers::counts::CallerCounts;
use crate::callers::lost_callers::{LostCallers, PollResult};
use crate::callers::wait_after_loss::{CLIENT_RECONNECT_WINDOW, Cause, Loss};
use crate::raft::status::ConsensusStatus;
use crate::raft::transport::Peers;
use crate::raft::transport::heartbeat::{HEARTBEAT_INTERVAL, PeerState, Reachability};
use crate::tasks::ticks;

#[derive(Debug)]
pub struct Poller {
    /// A random ID that changes on every restart.
    run: u64,
    started: Instant,
    callers: Arc<ConnectedCallers>,
    peers: Peers,
    status: watch::Receiver<ConsensusStatus>,
    lost: Mutex<LostCallers>,
}

type ParsedCounts = BTreeMap<ReplicaId, PeerCounts>;

/// A peer's parsed counts, cached until `run` or `version` changes.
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

    /// Polls until canceled. After a restore, `settles_at` is the earliest time that callers can
    /// connect.
    pub async fn run(self: Arc<Poller>, settles_at: Option<Instant>) {
        let mut ticks = ticks(HEARTBEAT_INTERVAL);
        let mut parsed_counts = ParsedCounts::new();
        let mut table = self.peers.table();
        loop {
            ticks.tick().await;

            // Take the local counts first, then wait for newer heartbeats from all peers.
            // Otherwise, a caller that just failed over to this replica could be counted twice:
            // once locally, and once in the failed replica's last heartbeat.
            let counted_at = Instant::now();
            let counts = self.callers.counts();
            let awaits_heartbeat = |peer: &PeerState| {
                peer.reachability == Reachability::Responsive && peer.last_response_at < counted_at
            };
            drop(
                table
                    .wait_for(|table| !table.values().any(awaits_heartbeat))
                    .await,
            );

            let Some((results, mut quorum)) = self.poll_results(counts, &mut parsed_counts) else {
                continue;
            };
            // Callers can't connect yet. Passing an empty quorum keeps their reconnect timers from
            // running.
            if settles_at.is_some_and(|at| Instant::now() < at) {
                quorum.clear();
            }
            self.lock_lost_callers()
                .update(self.now(), results, &quorum);
        }
    }

    /// Returns each member's poll result, and the members that this replica or any responsive peer
    /// considers part of the quorum.
    ///
    /// Returns `None` if any member's first heartbeat is still pending.
    fn poll_results(
        &self,
        counts: CallerCounts,
        parsed_counts: &mut ParsedCounts,
    ) -> Option<(BTreeMap<ReplicaId, PollResult>, BTreeSet<ReplicaId>)> {
        let table = self.peers.table().borrow().clone();
        let peer_ids = self.peers.ids();
        parsed_counts.retain(|id, _| peer_ids.contains(id));

        let run = self.run;
        let mut results =
            BTreeMap::from([(self.peers.local().id, PollResult::Running { run, counts })]);
        let mut quorum: BTreeSet<ReplicaId> = self.quorum().into_iter().collect();
        for id in peer_ids {
            let peer = table.get(&id)?;
            let last = &peer.last;
            if peer.reachability == Reachability::Responsive {
                quorum.extend(last.quorum.iter().copied().map(ReplicaId));
            }

            let result = match peer.reachability {
                Reachability::Unresponsive => PollResult::Unresponsive,
                Reachability::Exited => PollResult::Stopped,
                Reachability::Responsive if last.is_stopping => PollResult::Stopped,
                Reachability::Responsive => {
                    let cached = parsed_counts.entry(id).or_default();
                    if cached.run != last.run || cached.version != last.version {
                        *cached = PeerCounts {
                            run: last.run,
                            version: last.version,
                            counts: CallerCounts::from_messages(last.counts.clone()),
                        };
                    }
                    PollResult::Running {
                        run: last.run,
                        counts: cached.counts.clone(),
                    }
                }
            };
            results.insert(id, result);
        }
        Some((results, quorum))
    }

    /// Builds the caller-related fields of a heartbeat response.
    pub fn handle_heartbeat(&self, request: &HeartbeatRequest) -> HeartbeatResponse {
        let VersionedCounts { version, counts } = self.callers.versioned_counts();
        let peer_has_counts = request.known_run == self.run && request.known_version == version;
        HeartbeatResponse {
            run: self.run,
            version,
            counts: if peer_has_counts {
                Vec::new()
            } else {
                counts.to_messages()
            },
            quorum: self.quorum().into_iter().map(u64::from).collect(),
            ..HeartbeatResponse::default()
        }
    }

    /// Tells the other members which error is stopping this replica.
    pub async fn report_failure(&self, error: String) {
        self.peers
            .report_failure(Failure {
                run: self.run,
                error,
            })
            .await;
    }

    /// Returns the peers that responded to the last heartbeat.
    pub fn running_peers(&self) -> Vec<ReplicaId> {
        self.lock_lost_callers().running_peers()
    }

    /// Returns the losses known to this replica.
    pub fn losses(&self) -> Vec<Loss> {
        self.lock_lost_callers().losses(self.now())
    }

    /// Describes the outage of a replica that just failed to respond.
    pub fn outage(&self, replica: ReplicaId) -> Loss {
        self.lock_lost_callers().outage(self.now(), replica)
    }

    /// Returns whether an unresponsive replica may have served callers in the last few seconds.
    pub fn was_serving(&self, replica: ReplicaId) -> bool {
        self.outage(replica).age < CLIENT_RECONNECT_WINDOW
    }

    /// Records all local callers as lost. Must be called before their streams are closed.
    pub fn record_shutdown(&self) {
        let counts = self.callers.counts();
        self.lock_lost_callers()
            .record_local(self.now(), Cause::Stopped, &counts);
    }

    /// Records that the xDS port is closing. Must be called before the xDS streams are closed.
    pub fn on_xds_port_closing(&self) {
        let counts = self.callers.counts();
        self.lock_lost_callers()
            .record_local(self.now(), Cause::XdsPortClosed, &counts);
    }

    /// Returns the losses to persist across a restart.
    pub fn losses_to_persist(&self) -> Vec<Loss> {
        // Clone the state to avoid holding the lock while summing many counts.
        let lost = self.lock_lost_callers().clone();
        let now = self.now();
        let counts = self.callers.counts();
        lost.losses_to_persist(now, &counts)
    }

    /// Returns the members that this replica knows are participating in consensus.
    fn quorum(&self) -> Vec<ReplicaId> {
        let status = self.status.borrow();
        let followers = status.followers.iter().copied();
        followers.chain(status.leader()).collect()
    }

    /// Locks `lost`. Any recent load shedding is recorded before the guard is returned, so readers
    /// always see it.
    fn lock_lost_callers(&self) -> MutexGuard<'_, LostCallers> {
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
