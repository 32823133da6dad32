//! The Raft node and the registry, without I/O, clock or threads.
//!
//! The caller repeats these steps:
//!
//! 1. Pass inputs.
//! 2. While [`Replica::next_batch`] returns a batch: send its first messages, make its save
//!    durable, send the other messages, and call [`Replica::saved`].
//!
//! Between a batch and `saved` no input may be passed.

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
use super::membership::{Member, Members, Membership, conf_state_violation};
use super::message::MessageError;
use super::snapshot::SnapshotJob;
use super::status::Role;
use crate::raft::peer_activity::PeerActivity;
use crate::raft::ready::{
    AppliedProposal, Batch, Compaction, Effects, ProposalDropped, Save, StepError,
};
use crate::raft::storage::recovery::PersistedState;

/// A snapshot is taken when the log since the last one has this size, in bytes, whatever the number
/// of entries. It bounds memory, disk use and the time of a restart.
const LOG_BYTES_MAX: u64 = 64 << 20;

/// Entries kept before a snapshot, in bytes, whatever their number.
const TRAILING_BYTES_MAX: u64 = 16 << 20;

/// A message whose term is further ahead of this replica's term than this is refused. No cluster
/// has so many elections. Without this bound, one message could use up all terms, and no replica
/// could start an election again.
const TERM_STEP_MAX: u64 = 1 << 32;

mod apply;
mod conf_change;
mod divergence;
mod fast_election;
mod follower_progress;
mod local_progress;
mod snapshots;

use conf_change::UnconfirmedChange;
use divergence::Divergence;
use fast_election::FastElection;
use follower_progress::FollowerProgress;
pub(super) use snapshots::read_message;
use snapshots::{SNAPSHOT_TICKS, read_snapshot};

/// One replica: the Raft node, its log, and the registry and members that the log produces.
pub struct Replica {
    node: RawNode<Log>,
    disk_id: u64,
    incarnation: u64,
    registry: Registry,
    members: Arc<Members>,
    log_hashes: LogHashes,
    divergence: Divergence,
    follower_progress: FollowerProgress,
    /// When messages from the other members arrived last.
    peer_activity: PeerActivity,
    snapshot_count: u64,
    trailing_entries: u64,
    local_progress: LocalProgress,
    /// The newest hard state. A new commit index alone usually causes no write, so the commit index
    /// on disk may lag. But every write of entries includes the hard state. A replica that restarts
    /// with a change of members in its log must know that the change before it was committed.
    /// Otherwise it would count votes by outdated members.
    hard_state: HardState,
    /// The commit index that is on disk.
    saved_commit: u64,
    /// Messages that may contain a committed change of members. They wait until its commit index is
    /// on disk.
    messages_awaiting_commit: Vec<Message>,
    /// Whether the next batch must write the commit index, because a change of members was
    /// committed after the last write.
    must_save_commit: bool,
    /// A change of members that this leader has applied, and that a majority may not know of yet.
    unconfirmed_change: Option<UnconfirmedChange>,
    /// Set from the end of the leader's process until another leader is known.
    fast_election: Option<FastElection>,
    /// The last term in which this replica knew a leader, or the term in which it started.
    last_term_with_leader: u64,
    /// The batch that the caller is saving. `None` between rounds.
    round: Option<Round>,
    /// The decoded content of the last snapshot message, until Raft installs or ignores it.
    received_snapshot: Option<State>,
    /// The role at the end of the last round, to detect a change.
    role_state: RoleState,
    log_bytes_since_snapshot: u64,
    /// Ticks until any new entry is enough to trigger a snapshot.
    ticks_to_snapshot: usize,
}

/// A batch that was returned by `next_batch` and not yet completed by `saved`.
struct Round {
    ready: Ready,
    snapshot: Option<Snapshot>,
    entries: Vec<Entry>,
}

impl Replica {
    /// Creates a replica from its restored state. Committed entries after the snapshot are applied
    /// in its first rounds.
    pub fn new(config: &ReplicaConfig, restored: PersistedState) -> Result<Self, FatalError> {
        let index = restored.snapshot.get_metadata().index;
        let unusable = |error: EntryError| FatalError::Snapshot {
            index,
            reason: error.to_string(),
        };
        let state = read_snapshot(&restored.snapshot).map_err(unusable)?;

        let hard_state = restored.hard_state;
        let log_hashes = LogHashes::after(restored.snapshot.get_metadata());
        let log = Log::new(
            restored.hard_state,
            restored.snapshot,
            restored.base,
            restored.entries,
        );
        let log_bytes_since_snapshot = log.bytes_after(index);

        let node = RawNode::new(
            &raft_config(config, index),
            log,
            &logger::forward_to_tracing(),
        )
        .map_err(|error| FatalError::Raft(error.to_string()))?;

        let role_state = role_state(&node);
        let mut replica = Self {
            node,
            disk_id: config.disk_id,
            incarnation: config.incarnation,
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
        };

        replica.set_membership(state.membership);
        replica.check_membership()?;
        Ok(replica)
    }

    /// Advances Raft's time by one tick.
    pub fn tick(&mut self) {
        self.peer_activity.tick();
        self.node.tick();
        self.accelerate_election();
        self.tick_fast_election();
        self.divergence.tick();
        self.ticks_to_snapshot = self.ticks_to_snapshot.saturating_sub(1);
        self.tick_local_progress();
        self.tick_follower_progress();
    }

    /// A long election timeout gives a silent leader more time. A replica that knows no leader,
    /// such as after its start, has no reason to wait that long. So it gets additional ticks, and
    /// starts an election about as soon as it does with the default timeout. Votes on slow disks
    /// need more time, so each term without a leader halves the speed.
    fn accelerate_election(&mut self) {
        if self.node.raft.leader_id != INVALID_ID {
            self.last_term_with_leader = self.term();
        }

        let leaderless_terms = self.term().saturating_sub(self.last_term_with_leader);
        let full_speed = self.node.raft.election_timeout() / ticks_in(DEFAULT_ELECTION_TIMEOUT);
        // A shift by the width of the type or more would overflow.
        let halvings = leaderless_terms.min(u64::from(usize::BITS - 1));
        let speed = full_speed >> halvings;

        // The caller has passed the first tick already.
        for _ in 1..speed {
            if self.node.raft.leader_id == INVALID_ID {
                self.node.tick();
            }
        }
    }

    /// Starts an election without waiting for the election timeout.
    pub fn campaign(&mut self) {
        // Raft may refuse to start an election. That is no failure: the replica tries again after
        // its election timeout.
        if let Err(error) = self.node.campaign() {
            tracing::debug!(%error, "campaign refused");
        }
    }

    /// Fixes the number of ticks without a leader after which this replica starts an election,
    /// until Raft chooses another one. Simulations need it, because they must repeat from a seed.
    #[doc(hidden)]
    pub fn set_election_timeout(&mut self, ticks: usize) {
        self.node.raft.set_randomized_election_timeout(ticks);
    }

    /// Takes a peer's message, checked by [`super::message::check`]. `disk_id` is the disk of the
    /// sender. Messages of unknown replicas are accepted: the sender may have become a member, and
    /// leader, while this replica was away. [`super::handle::sender`] has checked that.
    ///
    /// # Errors
    ///
    /// When the message is refused, or proves that this replica must stop.
    pub fn step(&mut self, disk_id: u64, mut message: Message) -> Result<(), StepError> {
        self.check_sender(disk_id, &message)?;
        if !self.compare_logs(&message)? {
            return Ok(());
        }

        match message.get_msg_type() {
            MessageType::MsgHeartbeat if message.commit > self.last_index() => {
                self.check_acknowledged(&message)?;
                // Raft would panic at a commit index beyond its log, so the heartbeat commits
                // nothing new.
                message.commit = self.commit();
            }
            // A former leader drops a forwarded proposal. Raft would pass it on to the next leader,
            // but a proposal has no effect in a later term.
            MessageType::MsgPropose if self.role() != Role::Leader => return Ok(()),
            // The snapshot is decoded before Raft sees it. Otherwise an unreadable snapshot would
            // be saved, and would replace the readable one on disk.
            MessageType::MsgSnapshot => self.received_snapshot = Some(read_message(&message)?),
            _ => {}
        }
        self.step_raft(message);
        Ok(())
    }

    /// Checks whether a heartbeat with a commit index beyond this log proves that entries were
    /// lost.
    ///
    /// A leader never sends a commit index above what the follower has acknowledged. So such a
    /// heartbeat means that the disk has lost acknowledged entries. The loss is fatal only if the
    /// heartbeat comes from the leader that this replica follows. After a start the replica follows
    /// no leader, so the first heartbeat passes and the second one stops the replica.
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

    /// Refuses a message with an impossible sender or term, and records that a member is active.
    fn check_sender(&mut self, disk_id: u64, message: &Message) -> Result<(), MessageError> {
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

        // The disk id is compared here and not only on arrival, because the members may change
        // while a message waits in the queue. A message of the former owner of an id must not count
        // for the next owner.
        let Some(member) = self.membership().get(from) else {
            // The sender may have been added while this replica was away.
            return Ok(());
        };
        let kind = message.get_msg_type();
        if member.disk_id != disk_id {
            // A leader or candidate may have replaced the known member while this replica was away.
            if is_accepted_from_any_sender(kind) {
                return Ok(());
            }
            return Err(MessageError::SenderDiskMismatch { from, disk_id });
        }

        // A request for a vote does not make its sender active. The sender has no leader, perhaps
        // because it can send messages but receives none.
        if !is_vote_request(kind) {
            self.peer_activity.received_from(from);
        }
        Ok(())
    }

    /// Proposes encoded commands in one message: a leader to its followers, a follower to the
    /// leader. The message to the leader may be lost.
    ///
    /// # Errors
    ///
    /// When no leader is known, or too many bytes are uncommitted. Then no command was taken.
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

        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.id().0;
        message.set_entries(entries);
        self.node.step(message).map_err(|_| ProposalDropped::Full)
    }

    /// Requests the index that a linearizable read must wait for. Raft may drop the request
    /// silently: repeat it with the same id.
    pub fn read_index(&mut self, read: u64) {
        // The request names this process, because the answer to a read of an earlier process may
        // still arrive with the same number. That answer would miss the entries committed since.
        let context = [self.incarnation, read].map(u64::to_le_bytes);
        self.node.read_index(context.concat());
    }

    /// Decodes the number of a read from the context that [`Replica::read_index`] gave it. `None`
    /// if another process requested the read.
    fn local_read_id(&self, context: &[u8]) -> Option<u64> {
        let (incarnation, read) = context.split_first_chunk()?;
        if u64::from_le_bytes(*incarnation) != self.incarnation {
            return None;
        }
        read.try_into().ok().map(u64::from_le_bytes)
    }

    /// Whether a request for a read index can be answered now.
    pub fn can_read(&self) -> bool {
        match self.role() {
            Role::Leader => self.node.raft.commit_to_current_term(),
            Role::Follower => self.leader_id() != ReplicaId::NONE,
            Role::Candidate => false,
        }
    }

    pub fn report_unreachable(&mut self, peer: ReplicaId) {
        self.peer_activity.message_lost(peer);
        self.node.report_unreachable(peer.0);
    }

    pub fn report_snapshot(&mut self, peer: ReplicaId, arrived: bool) {
        let status = if arrived {
            SnapshotStatus::Finish
        } else {
            SnapshotStatus::Failure
        };
        self.node.report_snapshot(peer.0, status);
    }

    /// The message by which a leader that must stop makes its successor start an election at once.
    /// `None` if this replica does not lead or has no successor.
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

    /// The registry after the last applied entry.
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

    /// The id of the current leader, which may be this replica. 0 if none is known.
    pub fn leader_id(&self) -> ReplicaId {
        let leader = ReplicaId(self.node.raft.leader_id);
        // Raft makes a voter forget a silent leader when the voter starts an election. A learner
        // starts none and would keep the leader for ever, so the leader's activity decides there.
        let is_kept_current = self.node.raft.promotable() || leader == self.id();
        if is_kept_current || self.peer_activity.is_active(leader) {
            leader
        } else {
            ReplicaId::NONE
        }
    }

    /// The members that answered this leader recently. Empty if this replica does not lead.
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

    /// The last index known to be committed.
    pub fn commit(&self) -> u64 {
        self.node.raft.raft_log.committed
    }

    pub fn applied(&self) -> u64 {
        self.registry.applied().index
    }

    pub fn last_index(&self) -> u64 {
        self.node.raft.raft_log.last_index()
    }

    /// The last index in the latest snapshot.
    pub fn snapshot_index(&self) -> u64 {
        self.node.store().latest_snapshot().get_metadata().index
    }

    /// The size of the latest snapshot.
    pub fn snapshot_bytes(&self) -> u64 {
        self.node.store().snapshot_bytes()
    }

    /// Whether this replica leads and has applied an entry of its own term. Then it has applied
    /// everything that was committed before.
    pub fn is_caught_up_leader(&self) -> bool {
        self.role() == Role::Leader && self.registry.applied().term == self.term()
    }
}

/// Whether a message of this type counts by its term and log, from any sender: messages of a leader
/// and requests for votes. Answers count only from known members.
///
/// A vote names the candidate's id. So one term may have two votes for two replicas that had the
/// same id one after the other. The first of them lacks the entry that added the second. That entry
/// is committed when the second asks for votes, so the first cannot win.
pub fn is_accepted_from_any_sender(kind: MessageType) -> bool {
    matches!(
        kind,
        MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot
    ) || is_vote_request(kind)
}

fn is_vote_request(kind: MessageType) -> bool {
    matches!(
        kind,
        MessageType::MsgRequestVote | MessageType::MsgRequestPreVote
    )
}

/// The values that [`Effects::role_changed`] compares.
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
