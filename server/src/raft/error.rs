//! Errors of writes and linearizable reads.

use trimtab_registry::rejection::Rejection;
use trimtab_registry::replica::ReplicaId;

use super::entry::EntryError;
use super::message::MessageError;
use crate::raft::conf_change::ChangeError;
use crate::raft::storage::error::{REPLACE_REPLICA, readmit_steps};

/// Why a command or a read has no result.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ProposeError {
    #[error(transparent)]
    Rejected(Rejection),
    /// This replica does not lead, or the leader was replaced before it took the command. Nothing
    /// was done.
    #[error("this replica is not the leader{}", match .leader {
        Some(id) => format!("; replica {id} is"),
        None => ", and no leader is known".to_owned(),
    })]
    NotLeader { leader: Option<ReplicaId> },
    /// No leader could be reached in time. Nothing was done.
    #[error("no quorum: {reason}")]
    Unavailable { reason: String },
    /// The disk of this replica failed. Nothing was done.
    #[error("another replica must answer this: {reason}")]
    Halted { reason: String },
    #[error(
        "the change may have been made: {reason}. Check the state, or repeat the request with the same request id"
    )]
    Unknown { reason: String },
    /// Too many requests are waiting. Nothing was done.
    #[error("{reason}; try again shortly")]
    Overloaded { reason: String },
    /// The change of members was refused. Nothing was done.
    #[error(transparent)]
    Members(ChangeError),
    /// The command is too large for a log entry. Nothing was done.
    #[error("the request takes {bytes} bytes in the log, at most {max} are allowed; split it")]
    TooLarge { bytes: usize, max: usize },
    #[error(transparent)]
    Unreadable(#[from] EntryError),
    /// This replica has stopped. Nothing was done.
    #[error("this replica has stopped: {reason}")]
    Stopped { reason: String },
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DeliverError {
    #[error(transparent)]
    Rejected(#[from] MessageError),
    #[error("this replica has too many messages waiting; send it again")]
    Full,
    #[error("this replica has stopped: {reason}")]
    Stopped { reason: String },
}

/// Why a replica has stopped for good. The message says what to do.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FatalError {
    #[error("committed entry {index} cannot be applied: {source}")]
    UnreadableEntry { index: u64, source: EntryError },
    #[error(
        "committed entry {index} has an impossible change of members: {reason}; please report this with the log"
    )]
    MembershipChange { index: u64, reason: String },
    #[error(
        "replica {id} was removed from the cluster, so it has stopped. To bring it back, {}", readmit_steps(.id)
    )]
    Removed { id: ReplicaId },
    #[error("the snapshot of entry {index} cannot be used: {reason}")]
    Snapshot { index: u64, reason: String },
    #[error(
        "this replica lost entries that it had confirmed: its log ends at {last}, and it had confirmed entries up to {acknowledged}. Its data directory was emptied or replaced. Start it with the right directory. If that is lost, {REPLACE_REPLICA}"
    )]
    LostEntries { last: u64, acknowledged: u64 },
    #[error(
        "the data directory does not hold what this replica had written before its disk failed (term {term}, entries up to {index}): it was emptied or replaced. Start this replica with the right directory. If that is lost, {REPLACE_REPLICA}"
    )]
    DurableStateLost { term: u64, index: u64 },
    #[error(
        "replica {id} has stopped: its committed entries, up to {commit}, contradict the log of the leader, replica {leader}. It may have the only copy of changes that the others lost. Keep it stopped, and first save its data: `trimtab snapshot save diverged.snap --data-dir DIR`. docs/guides/disaster-recovery.md says how to get the changes back. Then {REPLACE_REPLICA}"
    )]
    Diverged {
        id: ReplicaId,
        commit: u64,
        leader: ReplicaId,
    },
    #[error("{0}")]
    Storage(String),
    /// The Raft library refused its configuration or state.
    #[error("Raft has stopped: {0}")]
    Raft(String),
    #[error("Raft stopped because of a bug: {0}; please report this with the log")]
    Panicked(String),
}
