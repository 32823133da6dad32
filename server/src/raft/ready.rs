//! The Raft node's output: batches to persist and send, and the effects of applying them.

use raft::eraftpb::{Entry, HardState, Message, Snapshot, SnapshotMetadata};
use trimtab_registry::event::Event;
use trimtab_registry::outcome::Outcome;
use trimtab_registry::rejection::Rejection;

use super::entry::ProposalId;
use super::error::FatalError;
use super::message::MessageError;
use crate::raft::storage::records::LogPosition;

/// The state that must be persisted for a batch.
#[derive(Debug)]
pub struct Save {
    /// A snapshot from the leader, which replaces the current snapshot and log.
    pub snapshot: Option<Snapshot>,
    /// Entries to append. Existing entries at or after the first new entry's index are discarded.
    pub entries: Vec<Entry>,
    /// The hard state, persisted atomically with the entries.
    pub hard_state: HardState,
}

/// The I/O to perform for one round.
#[derive(Debug, Default)]
pub struct Batch {
    /// Messages to send immediately.
    pub messages: Vec<Message>,
    /// State to persist, if any.
    pub save: Option<Save>,
    /// Messages to send once `save` is durable.
    pub messages_after_save: Vec<Message>,
}

#[derive(Debug)]
pub struct AppliedProposal {
    pub id: ProposalId,
    pub index: u64,
    /// The command's outcome, or the reason it was rejected.
    pub result: Result<Outcome, Rejection>,
}

/// A membership change and the log index at which it was applied.
#[derive(Debug, Clone, Copy)]
pub struct AppliedChange {
    pub id: ProposalId,
    pub index: u64,
}

/// The log index that must be applied before a linearizable read completes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadIndex {
    pub read_id: u64,
    pub index: u64,
}

/// The results of a saved batch.
#[derive(Debug, Default)]
pub struct Effects {
    pub messages: Vec<Message>,
    /// Whether a snapshot replaced the registry before `events` occurred.
    pub restored: bool,
    /// Registry events, in log order.
    pub events: Vec<Event>,
    /// The proposals that were applied, with their results.
    pub applied_proposals: Vec<AppliedProposal>,
    /// The linearizable reads that Raft has confirmed.
    pub reads: Vec<ReadIndex>,
    pub role_changed: bool,
    pub members_changed: bool,
    /// Membership changes that a majority now knows about.
    pub completed_changes: Vec<AppliedChange>,
}

/// A local snapshot to commit, and how far to compact the log.
#[derive(Debug, Clone)]
pub struct Compaction {
    pub snapshot: SnapshotMetadata,
    /// The snapshot's size in bytes.
    pub snapshot_bytes: u64,
    /// The last entry to remove.
    pub base: LogPosition,
    /// The hard state, persisted atomically with the compaction.
    pub hard_state: HardState,
}

/// An error processing a peer's message.
#[derive(Debug, thiserror::Error)]
pub enum StepError {
    /// The message is malformed or isn't from a member, and was ignored.
    #[error(transparent)]
    Rejected(#[from] MessageError),
    #[error(transparent)]
    Fatal(#[from] FatalError),
}

/// The reason a proposal was dropped without taking effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProposalDropped {
    /// No leader is known, or leadership is being transferred.
    NoLeader,
    /// The limit on uncommitted data has been reached.
    Full,
}
