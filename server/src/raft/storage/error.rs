//! Why a replica cannot use its data directory, and what to do about it.

use std::io;
use std::path::{Path, PathBuf};

use trimtab_registry::replica::ReplicaId;

use crate::raft::storage::records::Identity;

/// The steps that replace a replica whose data cannot be used. They continue a sentence.
pub(crate) const REPLACE_REPLICA: &str = "replace this replica: start it with an empty data \
    directory, and run `trimtab cluster readmit ID`";

/// The steps that bring a removed replica back. They continue a sentence.
pub(crate) fn readmit_steps(id: &ReplicaId) -> String {
    format!(
        "start it with an empty data directory (on Kubernetes: delete its PersistentVolumeClaim \
         and its Pod), and run `trimtab cluster readmit {id}`"
    )
}

/// Why the data directory could not be opened, read or written.
///
/// Every message names the file, the problem and the next step. After a failed write, nothing may
/// be assumed to be on disk, so the replica must stop acknowledging.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    #[error("cannot {action} {path}: {reason}; check the disk for space and errors, and whether this user may use the data directory", path = .path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        reason: String,
    },
    #[error("{path} is in use by another process; stop the other replica, or give this one its own data directory", path = .path.display())]
    InUse { path: PathBuf },
    #[error("there is no log in {path}: name the data directory of a replica", path = .path.display())]
    Missing { path: PathBuf },
    #[error("{path} has {found}, but no log (*.wal). If `trimtab snapshot restore` was interrupted, remove the directory and repeat the command. If a replica ran there, put the files back. If they are lost and other replicas run, remove the directory: the next start says how to join again. If no other replica runs, see docs/guides/disaster-recovery.md", path = .path.display())]
    NoLog { path: PathBuf, found: String },
    #[error("{path} has format {found}, this version reads and writes format {expected}; run the version that wrote it", path = .path.display())]
    Format {
        path: PathBuf,
        found: u32,
        expected: u32,
    },
    #[error("{path} belongs to {found}, not to replica {expected}; start the replica with its own data directory, or with its own id", path = .path.display())]
    OtherReplica {
        path: PathBuf,
        found: Identity,
        expected: ReplicaId,
    },
    #[error("{path} was replaced while the replica ran: it belonged to {expected}, disk {:016x}, \
             and now belongs to {found}, disk {:016x}; put the first one back and start the \
             replica again", .expected.disk_id, .found.disk_id, path = .path.display())]
    Replaced {
        path: PathBuf,
        found: Identity,
        expected: Identity,
    },
    #[error("{path} lost {name} while this replica ran: it was deleted or moved. Put the files back. If they are lost, save the registry before you stop this replica: `trimtab snapshot save FILE --allow-stale`", path = .path.display())]
    Deleted { path: PathBuf, name: String },
    #[error("{path} is damaged ({reason}). Stop this replica and keep the directory. If the other replicas have a quorum, {REPLACE_REPLICA}. Otherwise save what can be read, with `trimtab snapshot save FILE --data-dir DIR --allow-stale`, and restore that file as docs/guides/disaster-recovery.md says. If nothing can be read, restore a backup", path = .path.display())]
    Damaged { path: PathBuf, reason: String },
    #[error("refused to write to {path}: {reason}", path = .path.display())]
    Inconsistent { path: PathBuf, reason: String },
}

impl StorageError {
    /// Whether the disk failed, and not its content. Then the data directory may be opened again
    /// later.
    pub fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::Io { .. } | Self::InUse { .. } | Self::Deleted { .. }
        )
    }

    /// Wraps an error of the operating system.
    pub(super) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |error| match error.kind() {
            io::ErrorKind::WouldBlock => Self::InUse { path },
            _ => Self::Io {
                action,
                path,
                reason: error.to_string(),
            },
        }
    }

    /// Wraps an error of the operating system for a file that must exist.
    pub(super) fn reading(path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |error| match error.kind() {
            io::ErrorKind::NotFound => Self::damaged(&path, "it is missing"),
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
