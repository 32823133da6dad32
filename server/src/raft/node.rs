//! The sans-I/O core of a replica: a Raft node and the registry, with no clock or threads.
//!
//! The driver runs this loop:
//!
//! 1. Feed in messages, proposals and ticks.
//! 2. For each batch from [`Replica::next_batch`], send `messages`, persist `save`, send
//!    `messages_after_save` and call [`Replica::complete_batch`].
//!
//! No input is allowed between taking a batch and calling `complete_batch`.

use std::sync::Arc;

use bytes::Bytes;
use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Message, MessageType, Snapshot};
use raft::{INVALID_ID, RawNode, Ready, SnapshotStatus, StateRole};
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::revision::Position;
use trimtab_registry::state::Registry;

use self::local_progress::LocalProgress;
use super::config::{DEFAULT_ELECTION_TIMEOUT, ReplicaConfig, raft_config, ticks_in};
use super::entry::{EntryError, ProposalId, State, decode_state, entry_command, malformed};
use super::error::FatalError;
use super::log::{Log, entry_size};
use super::log_hashes::LogHashes;
use super::logger;
use super::membership::{Contact, Members, Membership, conf_state_violation};
use super::message::MessageError;
use super::snapshot::SnapshotJob;
use super::status::Role;
use crate::raft::peer_activity::PeerActivity;
use crate::raft::ready::{
    AppliedProposal, Batch, Compaction, Effects, ProposalDropped, Save, StepError,
};
use crate::raft::storage::recovery::PersistedState;

/// A snapshot is forced once the log has grown by this many bytes, regardless of the entry count.
/// This bounds memory use, disk use and restart time.
const LOG_BYTES_MAX: u64 = 64 << 20;

/// Maximum total size of the entries kept in the log even though a snapshot covers them.
const TRAILING_BYTES_MAX: u64 = 16 << 20;

/// How far a message's term can be ahead of the local term.
///
/// No real cluster holds this many elections. Without a bound, a single message could exhaust the
/// term space and prevent all future elections.
const TERM_STEP_MAX: u64 = 1 << 32;

mod apply;
mod conf_change;
mod divergence;
mod fast_election;
mod follower_progress;
mod local_progress;
mod reads;
mod snapshots;

use conf_change::UnconfirmedChange;
use divergence::{Divergence, Verdict};
use fast_election::FastElection;
use follower_progress::FollowerProgress;
pub(super) use snapshots::decode_snapshot_message;
use snapshots::{SNAPSHOT_TICKS, read_snapshot};

/// A Raft node, its log, and the registry and membership derived from that log.
pub struct Replica {
    node: RawNode<Log>,
    disk_id: u64,
    incarnation: u64,
    /// Number of read index requests issued or received, including retries.
    read_requests: u64,
    registry: Registry,
    members: Arc<Members>,
    log_hashes: LogHashes,
    divergence: Divergence,
    follower_progress: FollowerProgress,
    /// When each peer was last heard from.
    peer_activity: PeerActivity,
    snapshot_count: u64,
    trailing_entries: u64,
    local_progress: LocalProgress,
    /// The latest hard state.
    ///
    /// The copy on disk may lag, because a new commit index alone usually doesn't trigger a write.
    /// However, the hard state is always written along with new entries. This matters when a
    /// replica restarts with a membership change in its log: unless it knows that the previous
    /// change committed, it counts votes against an outdated configuration.
    hard_state: HardState,
    /// The persisted commit index.
    saved_commit: u64,
    /// Messages that could tell peers that a membership change has committed. They're held back
    /// until the commit index is persisted.
    messages_awaiting_commit: Vec<Message>,
    /// Whether the next batch must persist the commit index because a membership change has
    /// committed since the last write.
    must_save_commit: bool,
    /// A membership change that this leader has applied. It stays here until a majority is known to
    /// have persisted the change's commit index.
    unconfirmed_change: Option<UnconfirmedChange>,
    /// Set while a fast election is replacing a leader whose process exited.
    fast_election: Option<FastElection>,
    /// The last term with a known leader, initialized to the term at startup.
    last_term_with_leader: u64,
    /// The batch currently being persisted, if any.
    round: Option<Round>,
    /// The decoded state from the last snapshot message, held until Raft installs or ignores it.
    received_snapshot: Option<State>,
    /// The role at the end of the last round, used to detect changes.
    role_state: RoleState,
    log_bytes_since_snapshot: u64,
    /// Ticks until the next periodic snapshot. Once this reaches zero, a snapshot is due as soon as
    /// there's any new entry.
    ticks_to_snapshot: usize,
    needs_final_snapshot: bool,
}

/// A batch that was returned by `next_batch` and not yet completed by `complete_batch`.
struct Round {
    ready: Ready,
    snapshot: Option<Snapshot>,
    entries: Vec<Entry>,
}

impl Replica {
    /// Creates a replica from persisted state. Committed entries after the snapshot are applied
    /// during the first few rounds.
    pub fn new(config: &ReplicaConfig, persisted: PersistedState) -> Result<Self, FatalError> {
        let index = persisted.snapshot.get_metadata().index;
        let unusable = |source: EntryError| FatalError::Snapshot { index, source };
        let state = read_snapshot(&persisted.snapshot).map_err(unusable)?;

        let hard_state = persisted.hard_state;
        let log_hashes = LogHashes::after(persisted.snapshot.get_metadata());
        let log = Log::new(
            persisted.hard_state,
            persisted.snapshot,
            persisted.base,
            persisted.entries,
        );
        let log_bytes_since_snapshot = log.bytes_after(index);

        let node = RawNode::new(
            &raft_config(config, index),
            log,
            &logger::forward_to_tracing(),
        )
        .map_err(|error| FatalError::Raft(error.into()))?;

        let role_state = role_state(&node);
        let mut replica = Self {
            node,
            disk_id: config.disk_id,
            incarnation: config.incarnation,
            read_requests: 0,
            registry: state.registry,
            members: Arc::default(),
            log_hashes,
            divergence: Divergence::new(config.election_ticks),
            follower_progress: FollowerProgress::new(ticks_in(DEFAULT_ELECTION_TIMEOUT)),
            peer_activity: PeerActivity::new(config.election_ticks),
            snapshot_count: config.snapshot_count.max(1),
            trailing_entries: config.trailing_entries,
            local_progress: LocalProgress::default(),
            saved_commit: hard_state.commit,
            hard_state,
            messages_awaiting_commit: Vec::new(),
            must_save_commit: false,
            unconfirmed_change: None,
            fast_election: None,
            last_term_with_leader: hard_state.term,
            round: None,
            received_snapshot: None,
            role_state,
            log_bytes_since_snapshot,
            ticks_to_snapshot: SNAPSHOT_TICKS,
            needs_final_snapshot: false,
        };

        replica.set_membership(state.membership);
        replica.check_membership()?;
        Ok(replica)
    }

    /// Advances Raft's logical clock by one tick.
    pub fn tick(&mut self) {
        self.peer_activity.tick();
        if !self.must_save_before_campaigning() {
            self.node.tick();
            self.accelerate_election();
        }
        self.tick_fast_election();
        self.divergence.tick();
        self.ticks_to_snapshot = self.ticks_to_snapshot.saturating_sub(1);
        self.tick_local_progress();
        self.tick_follower_progress();
    }

    /// Adds extra ticks while there's no known leader, so that an election starts sooner.
    ///
    /// Operators raise the election timeout to tolerate a stalled leader. When there's no leader at
    /// all, as on startup, an election should begin about as soon as it would with the default
    /// timeout. The speedup is halved after each term that fails to elect a leader, in case slow
    /// disks need more time for voting.
    fn accelerate_election(&mut self) {
        if self.node.raft.leader_id != INVALID_ID {
            self.last_term_with_leader = self.term();
        }

        let leaderless_terms = self.term().saturating_sub(self.last_term_with_leader);
        let full_speed = self.node.raft.election_timeout() / ticks_in(DEFAULT_ELECTION_TIMEOUT);
        // Clamp the shift amount to avoid overflow.
        let halvings = leaderless_terms.min(u64::from(usize::BITS - 1));
        let speed = full_speed >> halvings;

        // Start at 1 because `tick` has already ticked once.
        for _ in 1..speed {
            if self.node.raft.leader_id == INVALID_ID {
                self.node.tick();
            }
        }
    }

    /// Starts an election without waiting for the election timeout.
    pub fn campaign(&mut self) {
        if self.must_save_before_campaigning() {
            return;
        }

        // If Raft declines to campaign, the replica tries again after its election timeout.
        if let Err(error) = self.node.campaign() {
            tracing::debug!(%error, "failed to start an election");
        }
    }

    /// A sole voter wins its election immediately, and Raft panics if a new leader has unsaved
    /// entries (<https://github.com/tikv/raft-rs/issues/489>).
    fn must_save_before_campaigning(&self) -> bool {
        let has_unsaved_entries = self.node.raft.raft_log.persisted < self.last_index();
        has_unsaved_entries && self.role() != Role::Leader && self.node.raft.prs().is_singleton()
    }

    /// Overrides the randomized election timeout until Raft next resets it, so that simulations are
    /// reproducible from a seed.
    #[doc(hidden)]
    pub fn set_election_timeout(&mut self, ticks: usize) {
        self.node.raft.set_randomized_election_timeout(ticks);
    }

    /// Processes a peer's message, which must have passed [`super::message::check`].
    ///
    /// `disk_id` is the sender's disk ID. An unknown sender is accepted, because it may have joined
    /// and become the leader while this replica was down. [`super::handle::sender`] has already
    /// verified such senders.
    ///
    /// # Errors
    ///
    /// Returns an error if the message is rejected or reveals that this replica must stop.
    pub fn step(&mut self, disk_id: u64, mut message: Message) -> Result<(), StepError> {
        self.admit_sender(disk_id, &message)?;
        if self.compare_logs(&message)? == Verdict::Ignore {
            return Ok(());
        }

        match message.get_msg_type() {
            MessageType::MsgHeartbeat if message.commit > self.last_index() => {
                self.check_acknowledged(&message)?;
                // Raft panics on a commit index beyond the end of its log, so substitute the local
                // commit index.
                message.commit = self.commit();
            }
            // A follower forwarded this request, but we're no longer the leader. Raft would relay
            // it under the follower's ID, which the new leader rejects.
            MessageType::MsgPropose | MessageType::MsgReadIndex if self.role() != Role::Leader => {
                return Ok(());
            }
            MessageType::MsgReadIndex => {
                self.step_read_index(message);
                return Ok(());
            }
            MessageType::MsgTimeoutNow if self.must_save_before_campaigning() => return Ok(()),
            // Decode the snapshot before Raft sees it, so that a corrupt one can't replace the good
            // one on disk.
            MessageType::MsgSnapshot => {
                self.received_snapshot = Some(decode_snapshot_message(&message)?)
            }
            _ => {}
        }
        self.step_raft(message);
        Ok(())
    }

    /// Returns a fatal error if `heartbeat` proves that this replica has lost entries. Call this
    /// when a heartbeat's commit index is beyond the end of the local log.
    ///
    /// A leader never sends a commit index above what the follower has acknowledged, so this
    /// replica must once have had those entries. Only a heartbeat from the leader that it already
    /// follows counts as proof. After a restart, the first heartbeat therefore establishes the
    /// leader, and the second stops the replica.
    fn check_acknowledged(&self, heartbeat: &Message) -> Result<(), FatalError> {
        let leader = (self.node.raft.leader_id, self.term());
        if (heartbeat.from, heartbeat.term) != leader {
            return Ok(());
        }
        Err(FatalError::LostEntries {
            last: self.last_index(),
            acknowledged: heartbeat.commit,
        })
    }

    fn step_raft(&mut self, message: Message) {
        if let Err(error) = self.node.step(message) {
            tracing::debug!(%error, "message ignored");
        }
    }

    /// Rejects messages with an invalid sender or term, and records the sender's activity.
    fn admit_sender(&mut self, disk_id: u64, message: &Message) -> Result<(), MessageError> {
        let from = ReplicaId(message.from);
        if from == ReplicaId::NONE || from == self.id() {
            return Err(MessageError::NotAMember { from });
        }
        if message.term.saturating_sub(self.term()) > TERM_STEP_MAX {
            return Err(MessageError::Malformed {
                kind: "a message",
                from,
                rule: format!(
                    "term {} is too far ahead of term {}",
                    message.term,
                    self.term()
                ),
            });
        }

        // Recheck the disk ID, since membership can change while a message is queued. A removed
        // replica's message must not be attributed to a successor with the same ID.
        let Some(member) = self.membership().get(from) else {
            // The sender may have been added while this replica was down.
            return Ok(());
        };
        let kind = message.get_msg_type();
        if member.disk_id != disk_id {
            // The sender has a member's replica ID but a different disk ID. It may have replaced
            // that member while this replica was down, so accept it as a leader or candidate.
            if is_accepted_from_any_sender(kind) {
                return Ok(());
            }
            return Err(MessageError::SenderDiskMismatch { from, disk_id });
        }

        // Mark the sender as active, unless it's requesting a vote. A candidate hasn't heard from a
        // leader, possibly because it can send messages but not receive them.
        if !is_vote_request(kind) {
            self.peer_activity.record_message(from);
        }
        Ok(())
    }

    /// Proposes encoded commands as a single message. A follower forwards the message to the
    /// leader, with no guarantee of delivery.
    ///
    /// # Errors
    ///
    /// Drops all of the commands if there's no leader, a leadership transfer is in progress, or too
    /// much data is uncommitted.
    pub fn propose(&mut self, commands: Vec<(ProposalId, Bytes)>) -> Result<(), ProposalDropped> {
        if commands.is_empty() {
            return Ok(());
        }
        if self.leader_id() == ReplicaId::NONE || self.node.raft.lead_transferee.is_some() {
            return Err(ProposalDropped::NoLeader);
        }

        let entries: Vec<Entry> = commands
            .into_iter()
            .map(|(id, data)| Entry {
                data,
                context: Bytes::copy_from_slice(&id.to_bytes()),
                ..Entry::default()
            })
            .collect();

        let message = proposal_message(self.id(), entries);
        self.node.step(message).map_err(|_| ProposalDropped::Full)
    }

    pub fn report_unreachable(&mut self, peer: ReplicaId) {
        self.peer_activity.record_send_failure(peer);
        self.node.report_unreachable(peer.0);
    }

    pub fn report_snapshot(&mut self, peer: ReplicaId, status: SnapshotStatus) {
        self.node.report_snapshot(peer.0, status);
    }

    /// Returns a `MsgTimeoutNow` that makes the chosen successor campaign immediately, or `None` if
    /// this replica isn't the leader or has no successor.
    pub fn timeout_now(&self) -> Option<Message> {
        if self.role() != Role::Leader {
            return None;
        }

        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgTimeoutNow);
        message.from = self.id().0;
        message.to = self.successor()?.0;
        message.term = self.term();
        Some(message)
    }

    /// Returns the registry as of the last applied entry.
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    pub fn id(&self) -> ReplicaId {
        ReplicaId(self.node.raft.id)
    }

    pub fn role(&self) -> Role {
        role_of(self.node.raft.state)
    }

    pub fn term(&self) -> u64 {
        self.node.raft.term
    }

    /// Returns the current leader, which may be this replica, or `ReplicaId::NONE` if unknown.
    pub fn leader_id(&self) -> ReplicaId {
        let leader = ReplicaId(self.node.raft.leader_id);
        // On a voter, Raft's leader ID can be used as is, because Raft clears it when the leader
        // stops responding and the voter campaigns. A learner never campaigns and would keep the
        // old ID, so it must also have heard from the leader recently.
        let is_kept_current = self.node.raft.promotable() || leader == self.id();
        if is_kept_current || self.peer_activity.is_active(leader) {
            leader
        } else {
            ReplicaId::NONE
        }
    }

    /// Returns the members that recently responded to this leader. Empty on other replicas.
    pub fn followers(&self) -> Vec<ReplicaId> {
        if self.role() != Role::Leader {
            return Vec::new();
        }

        self.membership()
            .iter()
            .map(|(id, _)| id)
            .filter(|id| self.peer_activity.is_active(*id))
            .collect()
    }

    /// Returns the highest index known to be committed.
    pub fn commit(&self) -> u64 {
        self.node.raft.raft_log.committed
    }

    pub fn applied(&self) -> u64 {
        self.registry.applied().index
    }

    pub fn last_index(&self) -> u64 {
        self.node.raft.raft_log.last_index()
    }

    /// Returns the last index covered by the latest snapshot.
    pub fn snapshot_index(&self) -> u64 {
        self.node.store().latest_snapshot().get_metadata().index
    }

    /// Returns the latest snapshot's size in bytes.
    pub fn snapshot_bytes(&self) -> u64 {
        self.node.store().snapshot_bytes()
    }

    /// Returns whether this replica is the leader and has applied an entry from its own term. If
    /// so, it has also applied everything committed in earlier terms.
    pub fn is_caught_up_leader(&self) -> bool {
        self.role() == Role::Leader && self.registry.applied().term == self.term()
    }
}

/// Returns whether this message type is accepted regardless of the sender's disk ID.
///
/// Raft validates leader messages and vote requests by their term and log, so they can come from
/// any sender. Responses must come from known members.
///
/// A vote only records the candidate's replica ID. If a member was replaced under the same ID, a
/// replica could therefore vote for both the old and the new member in one term. This is safe
/// because the old member can't win: its log lacks the committed entry that added the new member.
pub fn is_accepted_from_any_sender(kind: MessageType) -> bool {
    matches!(
        kind,
        MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot
    ) || is_vote_request(kind)
}

fn proposal_message(from: ReplicaId, entries: Vec<Entry>) -> Message {
    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgPropose);
    message.from = from.0;
    message.set_entries(entries);
    message
}

fn is_vote_request(kind: MessageType) -> bool {
    matches!(
        kind,
        MessageType::MsgRequestVote | MessageType::MsgRequestPreVote
    )
}

/// A change to any of these fields sets [`Effects::role_changed`].
#[derive(Clone, Copy, PartialEq, Eq)]
struct RoleState {
    role: Role,
    term: u64,
    leader_id: ReplicaId,
    is_caught_up_leader: bool,
}

fn role_of(state: StateRole) -> Role {
    match state {
        StateRole::Follower => Role::Follower,
        StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
        StateRole::Leader => Role::Leader,
    }
}

fn role_state(node: &RawNode<Log>) -> RoleState {
    let raft = &node.raft;
    RoleState {
        role: role_of(raft.state),
        term: raft.term,
        leader_id: ReplicaId(raft.leader_id),
        is_caught_up_leader: false,
    }
}

#[cfg(test)]
mod tests;
