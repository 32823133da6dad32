//! Errors from proposals, reads, message delivery and the Raft thread.

use trimtab_registry::rejection::Rejection;
use trimtab_registry::replica::ReplicaId;

use super::entry::EntryError;
use super::message::MessageError;
use crate::raft::conf_change::ChangeError;
use crate::raft::storage::error::{REPLACE_REPLICA, StorageError, readmit_steps};

/// An error from a proposal or linearizable read.
///
/// Except for [`ProposeError::Unknown`], an error means that the request had no effect.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ProposeError {
    #[error(transparent)]
    Rejected(Rejection),
    /// This replica isn't the leader, or the leader changed before the command was committed.
    #[error("this replica is not the leader{}", match .leader {
        Some(id) => format!("; the current leader is replica {id}"),
        None => ", and no leader is known".to_owned(),
    })]
    NotLeader { leader: Option<ReplicaId> },
    /// Timed out waiting for a leader.
    #[error("no quorum: {reason}")]
    Unavailable { reason: String },
    /// This replica's disk has failed.
    #[error("this replica's storage is unavailable, so use another replica: {reason}")]
    Halted { reason: String },
    #[error(
        "the change may or may not have been applied: {reason}. Check the current state, or \
         retry with the same request ID"
    )]
    Unknown { reason: String },
    /// Too many requests are pending.
    #[error("{reason}; retry shortly")]
    Overloaded { reason: String },
    /// The membership change was rejected.
    #[error(transparent)]
    Members(ChangeError),
    /// The command is too large for a log entry.
    #[error(
        "the request is too large ({bytes} bytes encoded, limit {max}); split it into smaller \
         requests"
    )]
    TooLarge { bytes: usize, max: usize },
    #[error(transparent)]
    Unreadable(#[from] EntryError),
    /// This replica has stopped.
    #[error("this replica has stopped: {reason}")]
    Stopped { reason: String },
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DeliverError {
    #[error(transparent)]
    Rejected(#[from] MessageError),
    #[error("this replica's message queue is full; retry shortly")]
    Full,
    #[error("this replica has stopped: {reason}")]
    Stopped { reason: String },
}

/// An unrecoverable error that stops the replica.
#[derive(Debug, thiserror::Error)]
pub enum FatalError {
    #[error("failed to apply committed entry {index}: {source}")]
    UnreadableEntry { index: u64, source: EntryError },
    #[error(
        "committed entry {index} contains an invalid membership change: {reason}; please report \
         this and include the logs"
    )]
    MembershipChange { index: u64, reason: String },
    #[error(
        "replica {id} was removed from the cluster and has stopped. To bring it back, {}", readmit_steps(.id)
    )]
    Removed { id: ReplicaId },
    #[error("failed to load the snapshot at index {index}: {source}")]
    Snapshot { index: u64, source: EntryError },
    #[error(
        "this replica's data directory was emptied or replaced: it acknowledged entries up to \
         {acknowledged}, but its log ends at {last}. Restart it with the original directory. If \
         that is lost, {REPLACE_REPLICA}"
    )]
    LostEntries { last: u64, acknowledged: u64 },
    #[error(
        "this replica's data directory was emptied or replaced: data written before the disk \
         failure is missing (term {term}, entries up to {index}). Restart it with the original \
         directory. If that is lost, {REPLACE_REPLICA}"
    )]
    DurableStateLost { term: u64, index: u64 },
    #[error(
        "replica {id} has stopped because its committed entries (up to {commit}) conflict with \
         the leader's log (replica {leader}). It may hold the only copy of some changes, so keep \
         it stopped and run `trimtab snapshot save diverged.snap --data-dir DIR`. See \
         docs/guides/disaster-recovery.md to recover the changes, then {REPLACE_REPLICA}"
    )]
    Diverged {
        id: ReplicaId,
        commit: u64,
        leader: ReplicaId,
    },
    #[error(transparent)]
    Storage(StorageError),
    /// The Raft library rejected its configuration or state.
    #[error("Raft has stopped: {0}")]
    Raft(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("Raft has stopped: entry {index} is not in the log")]
    MissingEntry { index: u64 },
    #[error("Raft panicked: {0}; please report this and include the logs")]
    Panicked(String),
}
