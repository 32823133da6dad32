//! Snapshot encoding and I/O, which are too slow to run on the Raft thread.

use std::sync::Arc;

use raft::eraftpb::{Message, SnapshotMetadata};
use trimtab_registry::state::Registry;

use super::entry::state_parts;
use super::membership::Members;
use crate::raft::storage::error::StorageError;
use crate::raft::storage::records::SnapshotFile;
use crate::raft::storage::snapshot_files::SnapshotFiles;

/// The state to snapshot.
///
/// Creating a job is cheap because the registry is copy-on-write. Encoding is slow, but can run on
/// any thread.
#[derive(Debug)]
pub struct SnapshotJob {
    pub(super) members: Arc<Members>,
    pub(super) registry: Registry,
    pub(super) log_hash: u64,
}

impl SnapshotJob {
    /// Returns the last log index that the snapshot covers.
    pub fn index(&self) -> u64 {
        self.registry.applied().index
    }

    pub fn metadata(&self) -> SnapshotMetadata {
        let applied = self.registry.applied();
        SnapshotMetadata {
            conf_state: Some(self.members.roles.clone()),
            index: applied.index,
            term: applied.term,
            log_hash: self.log_hash,
        }
    }

    /// Encodes the data, one part at a time.
    pub fn parts(&self) -> impl Iterator<Item = Vec<u8>> {
        state_parts(&self.members.membership, &self.registry)
    }
}

/// A snapshot read or write that can run on any thread.
#[derive(Debug)]
pub struct SnapshotTask {
    /// The task's sequence number, used to ignore the results of abandoned tasks.
    pub(super) number: u64,
    pub(super) files: SnapshotFiles,
    pub(super) work: SnapshotWork,
}

#[derive(Debug)]
pub(super) enum SnapshotWork {
    /// Encode and write a local snapshot.
    Write(SnapshotJob),
    /// Read a snapshot file into a message that's waiting to be sent to a follower.
    Read(Box<Message>, SnapshotFile),
}

/// The result of a [`SnapshotTask`].
#[derive(Debug)]
pub struct SnapshotTaskDone {
    pub(super) number: u64,
    pub(super) result: SnapshotWorkDone,
}

#[derive(Debug)]
pub(super) enum SnapshotWorkDone {
    Write(Result<Box<SnapshotFile>, StorageError>),
    Read(Result<Box<Message>, StorageError>),
}

impl SnapshotTask {
    /// Runs the task. The result is passed to the Raft thread as
    /// [`crate::raft::request::Input::Snapshot`].
    pub fn run(self) -> SnapshotTaskDone {
        let files = self.files;
        let result = match self.work {
            SnapshotWork::Write(job) => {
                let file = files.write_parts(job.metadata(), job.parts());
                SnapshotWorkDone::Write(file.map(Box::new))
            }
            SnapshotWork::Read(mut message, file) => {
                let message = files.read(&file).map(|data| {
                    message.snapshot.get_or_insert_default().data = data;
                    message
                });
                SnapshotWorkDone::Read(message)
            }
        };
        SnapshotTaskDone {
            number: self.number,
            result,
        }
    }
}
