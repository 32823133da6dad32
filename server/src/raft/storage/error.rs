//! Storage errors and their recovery instructions.

use std::io;
use std::path::{Path, PathBuf};

use trimtab_registry::replica::ReplicaId;

use crate::raft::storage::records::Identity;

/// Instructions for replacing a replica whose data is unusable, worded to continue a sentence.
pub(crate) const REPLACE_REPLICA: &str =
    "restart this replica with an empty data directory and run `trimtab cluster readmit ID`";

/// Returns instructions for readmitting a removed replica, worded to continue a sentence.
pub(crate) fn readmit_steps(id: &ReplicaId) -> String {
    format!(
        "restart it with an empty data directory (on Kubernetes, delete its \
         PersistentVolumeClaim and Pod) and run `trimtab cluster readmit {id}`"
    )
}

/// An error opening, reading or writing the data directory.
///
/// Messages include the path, the problem and the next step. After a failed write, the data can't
/// be assumed to be durable, so the replica must stop acknowledging entries.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    #[error("failed to {action} {path}: {source}; check free space, disk health and the data \
         directory's permissions", path = .path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("{path} is in use by another process; stop the other replica, or give this one its own data directory", path = .path.display())]
    InUse { path: PathBuf },
    #[error("no log found in {path}; specify a replica's data directory", path = .path.display())]
    Missing { path: PathBuf },
    #[error("{path} contains {found} but no log (*.wal). If `trimtab snapshot restore` was \
         interrupted, delete the directory and rerun it. Otherwise, put the log files back. If \
         they are lost, delete the directory and restart the replica for instructions on \
         rejoining, but only if other replicas are running. If none are, see \
         docs/guides/disaster-recovery.md", path = .path.display())]
    NoLog { path: PathBuf, found: String },
    #[error("{path} uses storage format {found}, but this version only supports format {expected}; \
         run the version that wrote it", path = .path.display())]
    Format {
        path: PathBuf,
        found: u32,
        expected: u32,
    },
    #[error("{path} belongs to {found}, not to replica {expected}; check --data-dir and --id", path = .path.display())]
    OtherReplica {
        path: PathBuf,
        found: Identity,
        expected: ReplicaId,
    },
    #[error("{path} was replaced while the replica was running: expected {expected} (disk {:016x}), \
         found {found} (disk {:016x}); put the original directory back and restart the replica", .expected.disk_id, .found.disk_id, path = .path.display())]
    Replaced {
        path: PathBuf,
        found: Identity,
        expected: Identity,
    },
    #[error("{name} was deleted or moved from {path} while this replica was running. Put the files \
         back or, if they are lost, run `trimtab snapshot save FILE --allow-stale` before \
         stopping this replica", path = .path.display())]
    Deleted { path: PathBuf, name: String },
    #[error("{path} is damaged ({reason}). Stop this replica and keep the directory. If the other \
         replicas have a quorum, {REPLACE_REPLICA}. Otherwise, salvage the data with `trimtab \
         snapshot save FILE --data-dir DIR --allow-stale` and restore that file, or restore a \
         backup if nothing can be salvaged (see docs/guides/disaster-recovery.md)", path = .path.display())]
    Damaged { path: PathBuf, reason: String },
    #[error("rejected an inconsistent write to {path}: {reason}", path = .path.display())]
    Inconsistent { path: PathBuf, reason: String },
}

impl StorageError {
    /// Returns whether reopening storage may succeed later. That's true if the data is only
    /// inaccessible, and false if the data itself is bad.
    pub fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::Io { .. } | Self::InUse { .. } | Self::Deleted { .. }
        )
    }

    /// Wraps an I/O error with the action and path.
    pub(super) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |error| match error.kind() {
            io::ErrorKind::WouldBlock => Self::InUse { path },
            _ => Self::Io {
                action,
                path,
                source: error,
            },
        }
    }

    /// Wraps an I/O error from reading a required file, treating a missing file as damage.
    pub(super) fn reading(path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |error| match error.kind() {
            io::ErrorKind::NotFound => Self::damaged(&path, "file is missing"),
            _ => Self::io("read", &path)(error),
        }
    }

    pub(super) fn damaged(path: &Path, reason: impl ToString) -> Self {
        Self::Damaged {
            path: path.to_owned(),
            reason: reason.to_string(),
        }
    }
}
