//! Errors of snapshot files, each with what to do about it.

use std::io;
use std::path::PathBuf;

use trimtab_registry::replica::ReplicaId;

use super::format::FormatError;
use crate::raft::start::StartError;
use crate::raft::storage::error::{REPLACE_REPLICA, StorageError};

/// Why a snapshot could not be saved, read or restored. Nothing was written under the requested
/// name.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("cannot {action} {path}: {source}", path = .path.display())]
    File {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("{path} exists, and was not changed; choose another name, or add --force to overwrite \
             it", path = .path.display())]
    Exists { path: PathBuf },
    #[error("{path} cannot be used: {source}; nothing was restored from it: use another copy", path = .path.display())]
    Unusable { path: PathBuf, source: FormatError },
    #[error("{path} cannot be read: {source}; use the version of trimtab that wrote it, or a newer one", path = .path.display())]
    Version { path: PathBuf, source: FormatError },
    #[error("{path} has {found} bytes, and a snapshot has at most {max}", path = .path.display())]
    TooLarge { path: PathBuf, found: u64, max: u64 },
    #[error("the state in {path} cannot be used: {reason}", path = .path.display())]
    State { path: PathBuf, reason: String },
    #[error("{path} is damaged ({reason}), and no state can be read without it. If the other replicas have a quorum, {REPLACE_REPLICA}. Otherwise save the data directory of another replica, or restore a backup: see docs/guides/disaster-recovery.md", path = .path.display())]
    NothingReadable { path: PathBuf, reason: String },
    #[error("{directory} has no state yet: its replica was never part of a cluster", directory = .directory.display())]
    NotBootstrapped { directory: PathBuf },
    #[error("{directory} is not empty: it has {found:?}; choose a new or empty directory", directory = .directory.display())]
    NotEmpty { directory: PathBuf, found: String },
    #[error(
        "the identity of replica {id} was revoked, so clients would refuse it: choose an --id that was never used"
    )]
    Revoked { id: ReplicaId },
    #[error(
        "the state of entry {index} cannot be increased by {revision_bump}: choose a smaller --bump-revision"
    )]
    BumpOutOfRange { index: u64, revision_bump: u64 },
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Start(#[from] StartError),
}
