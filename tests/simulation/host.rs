//! One replica's process: the production engine, views and watch streams, with a simulated disk,
//! clock and randomness.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Wake, Waker};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use raft::eraftpb::{Entry, MessageType};
use tokio::sync::oneshot::channel;
use trimtab_proto::v1::WatchResponse;
use trimtab_registry::command::Command;
use trimtab_registry::instance::LeaseKey;
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::state::Registry;
use trimtab_server::api::grpc::watch_protocol::WatchStream;
use trimtab_server::callers::connected::ConnectedCallers;
use trimtab_server::callers::reports::totals::Reports;
use trimtab_server::callers::views::store::Views;
use trimtab_server::instances::lease::LeaseSettings;
use trimtab_server::raft::config::ReplicaConfig;
use trimtab_server::raft::entry::encode_command;
use trimtab_server::raft::error::FatalError;
use trimtab_server::raft::membership::{Contact, Members, cluster_id};
use trimtab_server::raft::node::Replica;
use trimtab_server::raft::ready_handler::{Parts, ReadyHandler};
use trimtab_server::raft::removal::RemovalConfirmations;
use trimtab_server::raft::request::Input;
use trimtab_server::raft::serving::{Serving, ServingCheck};
use trimtab_server::raft::snapshot::SnapshotTaskDone;
use trimtab_server::raft::start::{bootstrap, join};
use trimtab_server::raft::status::Role;
use trimtab_server::raft::storage::records::Identity;
use trimtab_server::raft::storage::store::Storage;
use trimtab_server::raft::traits::ReplicaStorage as _;
use trimtab_server::raft::transport::Report;

use self::controller::ControllerLoop;
use self::observer::{Observer, SimulatedLessor};
pub(crate) use self::others::campaign_now;
use self::others::{Outgoing, UnknownSenders};
use self::serving::{AckCollection, PendingRequest};
use self::store::SimulatedStore;
use crate::disk::Disk;
use crate::packet::{Node, Outbox, Packet, Reply, Response};
use crate::planted::PlantedBug;
use crate::rollouts::DecidedMove;

mod blocked_disk;
mod controller;
mod observer;
mod others;
mod serving;
mod store;

/// Minimum election timeout, in ticks.
const ELECTION_TICKS: usize = 10;
/// How long a replica can be leaderless before marking its views as possibly stale, in
/// milliseconds.
const CUT_OFF_AFTER: u64 = 2_000;
/// Log segment size, kept small to exercise rotation.
const SEGMENT_BYTES: usize = 8 << 10;

/// Settings shared by every replica in a run.
#[derive(Debug, Clone)]
pub(crate) struct Setup {
    pub(crate) seed: u64,
    pub(crate) initial_members: BTreeMap<ReplicaId, Contact>,
    pub(crate) snapshot_count: u64,
    pub(crate) trailing_entries: u64,
    pub(crate) leases: LeaseSettings,
    pub(crate) planted: Option<PlantedBug>,
}

/// The result of a Raft round that applied entries or restored a snapshot.
#[derive(Debug)]
pub(crate) struct AppliedRound {
    /// Index of the snapshot restored before `entries`, if any.
    pub(crate) restored_at: Option<u64>,
    pub(crate) entries: Vec<Entry>,
    /// The registry after the round. Cloning it only copies pointers.
    pub(crate) registry: Registry,
    pub(crate) members: Arc<Members>,
}

/// A replica's output since the world last collected it.
#[derive(Debug, Default)]
pub(crate) struct Effects {
    pub(crate) out: Outbox,
    /// Outgoing watch messages by stream ID. `None` closes the stream.
    pub(crate) flows: Vec<(u64, Option<WatchResponse>)>,
    pub(crate) rounds: Vec<AppliedRound>,
    /// The candidate that the replica granted its vote to.
    pub(crate) voted_for: Option<ReplicaId>,
    /// Leases whose expiry was proposed, and the encoded command.
    pub(crate) proposed_expiries: Vec<(Vec<LeaseKey>, Bytes)>,
    /// Rollout moves that have been decided but not yet proposed.
    pub(crate) moves: Vec<DecidedMove>,
}

/// The identity and disk that a replica process starts with.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StartParams<'a> {
    pub(crate) id: ReplicaId,
    /// Process generation, which increases with every restart.
    pub(crate) life: u64,
    pub(crate) disk: &'a Disk,
    pub(crate) disk_id: u64,
    /// Whether a replica with an empty disk bootstraps the cluster rather than waiting to join.
    pub(crate) is_initial_member: bool,
}

/// Records whether a watch stream has new messages.
#[derive(Debug)]
struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// The synced state that a replica must not lose.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct DurableState {
    term: u64,
    snapshot: u64,
    /// Term and index of the last entry.
    last: (u64, u64),
}

impl DurableState {
    /// Returns whether any of this state is missing from `found`, the state loaded after a restart.
    ///
    /// Unless there's a new snapshot, the last entry's `(term, index)` must never decrease.
    pub(crate) fn is_missing_in(&self, found: &Self) -> bool {
        let has_grown = found.last >= self.last || found.snapshot != self.snapshot;
        found.term < self.term || !has_grown
    }
}

/// A running replica process.
pub(crate) struct Host {
    setup: Setup,
    /// The Raft role as of the last round.
    role: Role,
    leader_id: ReplicaId,
    is_caught_up: bool,
    /// Whether the replica is waiting for a failed disk to recover.
    pub(crate) is_halted: bool,
    pub(crate) now: u64,
    started: u64,
    engine: ReadyHandler<SimulatedStore, Observer, Outgoing>,
    disk_id: u64,
    incarnation: u64,
    observer: Observer,
    callers: Arc<ConnectedCallers>,
    reports: Reports,
    rollouts: ControllerLoop,
    streams: BTreeMap<u64, WatchStream>,
    wake_flag: Arc<WakeFlag>,
    waker: Waker,
    pending: Vec<PendingRequest>,
    ack_collections: BTreeMap<u64, AckCollection>,
    last_id: u64,
    leaderless_since: Option<u64>,
    /// Raft inputs queued during a disk stall, or `None` if the disk isn't stalled.
    blocked_inputs: Option<Vec<Input>>,
    /// Raft inputs that join the next round.
    queued_inputs: Vec<Input>,
    serving_check: ServingCheck,
    /// When to next ask peers whether this replica was removed. `removal` collects their responses.
    next_removal_check: u64,
    removal: RemovalConfirmations,
    unknown_senders: UnknownSenders,
    snapshot_task: Option<SnapshotTaskDone>,
    /// Whether this process bootstrapped the cluster from an empty disk.
    has_bootstrapped: bool,
    cut_off: bool,
    /// Whether a graceful shutdown is in progress.
    pub(crate) stopping: bool,
    pub(crate) done: Effects,
}

impl Host {
    /// Starts a replica from its disk. On failure, returns the message an operator would see.
    pub(crate) fn start(setup: &Setup, params: StartParams<'_>, now: u64) -> Result<Self, String> {
        let text = |error: &dyn std::fmt::Display| error.to_string();
        let StartParams {
            id,
            life,
            disk,
            disk_id,
            is_initial_member,
        } = params;
        let identity = Identity::without_cluster(id, disk_id);
        let path = Path::new("a simulated disk");
        let mut storage =
            Storage::open_on(path, disk.attach(), SEGMENT_BYTES, identity).map_err(|e| text(&e))?;
        let was_down = storage.identity().cluster_id != 0;
        if !was_down {
            let start_time = if is_initial_member {
                bootstrap(&mut storage, &setup.initial_members)
            } else {
                join(&mut storage, cluster_id(&setup.initial_members))
            };
            start_time.map_err(|e| text(&e))?;
        }
        let observer = Observer {
            lessor: Arc::new(Mutex::new(SimulatedLessor::new(
                setup.leases,
                setup.planted,
            ))),
            views: Views::new(),
        };
        let views = Arc::clone(&observer.views);
        let mut store = SimulatedStore::new(storage, disk.clone(), setup.planted, views);
        let saved = store.load().map_err(|e| text(&e))?;
        let saved = saved.ok_or("storage was not bootstrapped")?;
        let incarnation = id.0 * 1_000_000 + life;
        let config = ReplicaConfig {
            election_ticks: ELECTION_TICKS,
            snapshot_count: setup.snapshot_count,
            trailing_entries: setup.trailing_entries,
            ..ReplicaConfig::new(identity, incarnation)
        };
        let parts = Parts {
            store,
            listener: observer.clone(),
            transport: Outgoing::default(),
        };
        let engine = ReadyHandler::start(&config, saved, parts).map_err(|e| text(&e))?;
        let wake_flag = Arc::new(WakeFlag(AtomicBool::new(false)));
        let mut host = Self {
            role: Role::Follower,
            leader_id: ReplicaId::NONE,
            is_caught_up: false,
            is_halted: false,
            setup: setup.clone(),
            now,
            started: now,
            engine,
            disk_id,
            incarnation,
            observer,
            callers: Arc::default(),
            reports: Reports::default(),
            rollouts: ControllerLoop::default(),
            streams: BTreeMap::new(),
            waker: Waker::from(Arc::clone(&wake_flag)),
            wake_flag,
            pending: Vec::new(),
            ack_collections: BTreeMap::new(),
            // Keep IDs unique across restarts, so that responses to a previous process are ignored.
            last_id: incarnation * 1_000_000,
            leaderless_since: Some(now),
            blocked_inputs: None,
            queued_inputs: Vec::new(),
            serving_check: ServingCheck::default(),
            next_removal_check: 0,
            removal: RemovalConfirmations::default(),
            unknown_senders: UnknownSenders::default(),
            snapshot_task: None,
            has_bootstrapped: is_initial_member && !was_down,
            cut_off: false,
            stopping: false,
            done: Effects::default(),
        };
        host.record_position();
        Ok(host)
    }

    pub(crate) fn replica(&self) -> &Replica {
        self.engine.replica()
    }

    pub(crate) fn durable_state(&mut self) -> DurableState {
        DurableState {
            term: self.replica().term(),
            snapshot: self.replica().snapshot_index(),
            last: self.engine.parts().store.last,
        }
    }

    pub(crate) fn id(&self) -> ReplicaId {
        self.replica().id()
    }

    pub(crate) fn leader_id(&self) -> ReplicaId {
        self.leader_id
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.role == Role::Leader
    }

    /// Returns whether graceful shutdown has completed.
    pub(crate) fn has_stopped(&self) -> bool {
        self.engine.is_done()
    }

    /// Runs an initial round to process work left over from before the restart.
    pub(crate) fn resume(&mut self) -> Result<(), FatalError> {
        self.round(Vec::new(), 0)
    }

    /// Advances Raft's clock by one tick.
    pub(crate) fn tick(&mut self) -> Result<(), FatalError> {
        // Production runs snapshot tasks on another thread. Here they complete on the next tick.
        let done = self.snapshot_task.take().map(Input::Snapshot);
        self.round(done.into_iter().collect(), 1)?;
        self.detect_partition();
        self.expire_ack_collections();
        self.control_rollouts();
        Ok(())
    }

    /// Transfers leadership, if held, without shutting down.
    pub(crate) fn hand_over(&mut self) -> Result<(), FatalError> {
        let (reply, _answer) = channel();
        self.round(vec![Input::TransferLeadership(None, reply)], 0)
    }

    /// Starts a graceful shutdown, transferring leadership and notifying connected callers.
    pub(crate) fn stop(&mut self) -> Result<(), FatalError> {
        self.stopping = true;
        self.send_going_away();
        self.round(vec![Input::Stop], 0)
    }

    /// Advances lease time by `elapsed` and proposes any resulting expirations.
    pub(crate) fn check_leases(&mut self, elapsed: Duration) -> Result<(), FatalError> {
        if self.serving() != Serving::Yes {
            self.observer.lessor().inner.on_not_serving();
        }

        let last = self.replica().last_index();
        let proposed = self.observer.lessor().check_leases(elapsed, last);
        let Some(command) = proposed else {
            return Ok(());
        };
        let bytes = encode_command(&command);
        if let Command::ExpireLeases(expiries) = &command {
            let keys = expiries.expire.iter().map(|expiry| expiry.key.clone());
            self.done
                .proposed_expiries
                .push((keys.collect(), bytes.clone()));
        }
        let input = self.proposal(0, Vec::new(), bytes);
        self.round(vec![input], 0)
    }

    /// Handles a packet.
    pub(crate) fn take(&mut self, packet: Packet) -> Result<(), FatalError> {
        self.queue(packet)?;
        if self.queued_inputs.is_empty() {
            return Ok(());
        }
        self.round(Vec::new(), 0)
    }

    /// Handles a packet, but leaves any work for Raft until the next round.
    pub(crate) fn queue(&mut self, packet: Packet) -> Result<(), FatalError> {
        let input = match packet {
            Packet::Raft { disks, bytes, .. } => self.step(disks, bytes)?,
            Packet::Call(call) => self.serve(call),
            Packet::Response(Response { id, path, reply }) => self.relay(id, path, reply),
        };
        self.queued_inputs.extend(input);
        Ok(())
    }

    pub(crate) fn report(&mut self, report: Report) -> Result<(), FatalError> {
        self.round(vec![Input::Report(report)], 0)
    }

    /// Runs one round of the engine, and collects the results.
    fn round(&mut self, inputs: Vec<Input>, ticks: u32) -> Result<(), FatalError> {
        let inputs = std::mem::take(&mut self.queued_inputs)
            .into_iter()
            .chain(inputs);
        if let Some(waiting) = &mut self.blocked_inputs {
            waiting.extend(inputs);
            return self.respond_to_pending();
        }
        let before = self.replica().applied();
        let worked = self.engine.run_round(inputs, ticks);
        if let Some(task) = self.engine.due_snapshot_task() {
            self.snapshot_task = Some(task.run());
        }
        self.fix_election_timeout();
        self.record_position();
        self.collect(before);
        worked?;
        self.respond_to_pending()?;
        self.flush_streams();
        Ok(())
    }

    fn record_position(&mut self) {
        let status = self.engine.status();
        self.role = status.role;
        self.leader_id = status.leader_id;
        self.is_caught_up = status.caught_up;
        self.is_halted = status.halted.is_some();
    }

    /// Sets an election timeout that depends only on the seed, the process and the term.
    fn fix_election_timeout(&mut self) {
        let mut bytes = [0; 24];
        for (part, place) in [self.setup.seed, self.incarnation, self.replica().term()]
            .iter()
            .zip(bytes.chunks_mut(8))
        {
            place.copy_from_slice(&part.to_le_bytes());
        }
        let drawn = trimtab_proto::checksum(&bytes) % ELECTION_TICKS as u64;
        self.engine
            .set_election_timeout(ELECTION_TICKS + drawn as usize);
    }

    /// Collects what the engine sent and applied.
    fn collect(&mut self, before: u64) {
        let messages = std::mem::take(&mut self.engine.parts().transport.messages);
        for (to_disk, message) in messages {
            let to = Node::Replica(ReplicaId(message.to));
            let is_snapshot = message.msg_type == MessageType::MsgSnapshot as i32;
            let is_proposal = message.msg_type == MessageType::MsgPropose as i32;
            let is_vote = message.msg_type == MessageType::MsgRequestVoteResponse as i32;
            if is_vote && !message.reject {
                self.done.voted_for = Some(ReplicaId(message.to));
            }
            let bytes = Bytes::from(message.encode_to_vec());
            let packet = Packet::Raft {
                disks: (self.disk_id, to_disk),
                bytes,
                is_snapshot,
                is_proposal,
            };
            self.done.out.sends.push((to, packet));
        }
        let has_updates = self.replica().applied() != before;
        if !has_updates && !self.engine.parts().store.was_restored() {
            return;
        }
        let registry = self.replica().registry().clone();
        let (restored_at, entries) = self.engine.parts().store.applied(&registry);
        self.done.rounds.push(AppliedRound {
            restored_at,
            entries,
            registry,
            members: Arc::clone(self.replica().members()),
        });
    }

    fn detect_partition(&mut self) {
        if self.replica().is_removed() {
            self.send_going_away();
            self.check_removal();
        }
        if self.leader_id != ReplicaId::NONE && !self.is_halted {
            self.leaderless_since = None;
            return self.send_possibly_stale(self.serving() != Serving::Yes);
        }
        let since = *self.leaderless_since.get_or_insert(self.now);
        if self.now >= since + CUT_OFF_AFTER {
            self.send_possibly_stale(true);
            self.check_removal();
        }
    }

    fn relay(&mut self, id: u64, path: Vec<Node>, reply: Reply) -> Option<Input> {
        match reply {
            Reply::Observed(observed) if path.is_empty() => self.observed(id, observed),
            Reply::Totals(replica, totals) if path.is_empty() => self.polled(id, replica, totals),
            Reply::Removed(Some(notice)) if path.is_empty() => {
                return self.on_removal_notice(id, notice);
            }
            Reply::Removed(None) if path.is_empty() => {}
            Reply::Voter(replica, is_voter) if path.is_empty() => {
                return self.on_voter_response(id, replica, is_voter);
            }
            reply => self.done.out.respond(id, path, reply),
        }
        None
    }
}
