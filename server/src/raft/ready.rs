//! The data that the Raft node needs saved and sent in one round, and the results.

use raft::eraftpb::{Entry, HardState, Message, Snapshot, SnapshotMetadata};
use trimtab_registry::event::Event;
use trimtab_registry::outcome::Outcome;
use trimtab_registry::rejection::Rejection;

use super::entry::ProposalId;
use super::error::FatalError;
use super::message::MessageError;
use crate::raft::storage::records::LogPosition;

/// The data that must be durable before the batch counts as saved.
#[derive(Debug)]
pub struct Save {
    /// A snapshot from the leader. It replaces snapshot and log.
    pub snapshot: Option<Snapshot>,
    /// Entries to append. They replace all entries from the index of the first one on.
    pub entries: Vec<Entry>,
    /// Written together with the entries.
    pub hard_state: HardState,
}

/// The work of one round.
#[derive(Debug, Default)]
pub struct Batch {
    /// Messages to send at once.
    pub messages: Vec<Message>,
    /// Data to make durable. `None` if there is none.
    pub save: Option<Save>,
    /// Messages to send after the save.
    pub messages_after_save: Vec<Message>,
}

#[derive(Debug)]
pub struct AppliedProposal {
    pub id: ProposalId,
    pub index: u64,
    /// The outcome, or why it changed nothing.
    pub result: Result<Outcome, Rejection>,
}

/// The results of a saved batch.
#[derive(Debug, Default)]
pub struct Effects {
    pub messages: Vec<Message>,
    /// The registry was replaced by a snapshot, before the first of `events`.
    pub restored: bool,
    /// Changes of the registry, in order.
    pub events: Vec<Event>,
    /// The proposals that were applied, with their results.
    pub applied_proposals: Vec<AppliedProposal>,
    /// Reads by id, each with the index that must be applied before it is answered.
    pub reads: Vec<(u64, u64)>,
    pub role_changed: bool,
    pub members_changed: bool,
    /// Completed changes of members, with the index of each.
    pub changed: Vec<(ProposalId, u64)>,
}

/// A snapshot of this replica to be made durable, and the position up to which the log is cut.
#[derive(Debug, Clone)]
pub struct Compaction {
    pub snapshot: SnapshotMetadata,
    /// The size of the snapshot's data.
    pub snapshot_bytes: u64,
    /// The last entry to remove.
    pub base: LogPosition,
    /// Written together with the position.
    pub hard_state: HardState,
}

/// Why a message was not taken.
#[derive(Debug, thiserror::Error)]
pub enum StepError {
    /// The message is malformed, or not from a member. Nothing changed.
    #[error(transparent)]
    Rejected(#[from] MessageError),
    #[error(transparent)]
    Fatal(#[from] FatalError),
}

/// Why a proposal was not taken. Nothing was done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProposalDropped {
    /// No leader is known, or leadership is being transferred.
    NoLeader,
    /// Too many bytes are accepted and not yet committed.
    Full,
}
