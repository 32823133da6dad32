//! Backup and restore errors.

use std::io;
use std::path::PathBuf;

use trimtab_registry::replica::ReplicaId;

use super::format::FormatError;
use crate::raft::entry::EntryError;
use crate::raft::start::StartError;
use crate::raft::storage::error::{REPLACE_REPLICA, StorageError};

/// An error saving, reading or restoring a snapshot. No partial file is left at the target path.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("failed to {action} {path}: {source}", path = .path.display())]
    File {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("{path} already exists; choose another name or pass --force to overwrite it", path = .path.display())]
    Exists { path: PathBuf },
    #[error("failed to load {path}: {source}; nothing was restored, so try another copy", path = .path.display())]
    Unusable { path: PathBuf, source: FormatError },
    #[error("failed to read {path}: {source}; use the version of trimtab that wrote it, or a newer one", path = .path.display())]
    Version { path: PathBuf, source: FormatError },
    #[error("{path} is too large to be a snapshot ({found} bytes, limit {max})", path = .path.display())]
    TooLarge { path: PathBuf, found: u64, max: u64 },
    #[error("failed to load the state in {path}: {source}", path = .path.display())]
    State { path: PathBuf, source: EntryError },
    #[error("failed to load the state in {path}: {source}", path = .path.display())]
    Apply { path: PathBuf, source: ApplyError },
    #[error("{path} is damaged ({reason}), and no state can be recovered without it. If the other \
         replicas have a quorum, {REPLACE_REPLICA}. Otherwise, save a snapshot from another \
         replica's data directory or restore a backup (see docs/guides/disaster-recovery.md)", path = .path.display())]
    NothingReadable { path: PathBuf, reason: String },
    #[error("{directory} contains no state because its replica never joined a cluster", directory = .directory.display())]
    NotBootstrapped { directory: PathBuf },
    #[error("{directory} is not empty (found {found:?}); choose a new or empty directory", directory = .directory.display())]
    NotEmpty { directory: PathBuf, found: String },
    #[error(
        "replica {id}'s identity was revoked, so clients would reject it; choose an --id that \
         has never been used"
    )]
    Revoked { id: ReplicaId },
    #[error(
        "cannot bump revision {index} by {revision_bump}; --bump-revision must be positive and \
         keep the revision below 2^62"
    )]
    BumpOutOfRange { index: u64, revision_bump: u64 },
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Start(#[from] StartError),
}

/// An error replaying a stopped replica's log.
#[derive(Debug, thiserror::Error)]
#[error("failed to apply log entry {index}: {source}")]
pub struct ApplyError {
    pub(super) index: u64,
    pub(super) source: EntryError,
}
