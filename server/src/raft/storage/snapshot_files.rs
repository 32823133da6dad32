//! Reads and writes snapshot files, on any thread.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use raft::eraftpb::Snapshot;

use super::error::StorageError;
use super::files::{Files, snapshot_name, unfinished};
use crate::raft::storage::records::SnapshotFile;

/// The number of bytes written between two syncs. The log is on the same disk, and its syncs wait
/// for this one.
const PIECE_BYTES: usize = 1 << 20;

#[derive(Debug, Clone)]
pub struct SnapshotFiles {
    pub(super) path: PathBuf,
    pub(super) files: Arc<dyn Files>,
}

impl SnapshotFiles {
    /// Writes a snapshot and makes it durable. It becomes valid when the log names it.
    pub fn write(&self, snapshot: &Snapshot) -> Result<SnapshotFile, StorageError> {
        let metadata = snapshot.metadata.clone().unwrap_or_default();
        let name = snapshot_name(metadata.index);
        let written = self.write_file(&name, &snapshot.data);
        if written.is_err() {
            // The disk may be full, and the next snapshot has another name, so it would not replace
            // this file.
            let _ = self.files.remove(&unfinished(&name));
        }
        written.map_err(StorageError::io("write", &self.path.join(&name)))?;
        Ok(SnapshotFile {
            metadata,
            length: snapshot.data.len() as u64,
            checksum: trimtab_proto::checksum(&snapshot.data),
        })
    }

    fn write_file(&self, name: &str, data: &[u8]) -> io::Result<()> {
        let new = unfinished(name);
        let mut file = self.files.create(&new)?;
        for (number, piece) in data.chunks(PIECE_BYTES).enumerate() {
            file.write_at(number * PIECE_BYTES, piece)?;
            file.sync()?;
        }
        self.files.rename(&new, name)?;
        self.files.sync()
    }

    /// Reads and checks the data of a snapshot.
    pub fn read(&self, file: &SnapshotFile) -> Result<Bytes, StorageError> {
        let name = snapshot_name(file.index());
        let path = self.path.join(&name);
        let data = self
            .files
            .read(&name)
            .map_err(StorageError::reading(&path))?;
        if data.len() as u64 != file.length {
            let reason = format!("it has {} bytes of {}", data.len(), file.length);
            return Err(StorageError::damaged(&path, reason));
        }
        if trimtab_proto::checksum(&data) != file.checksum {
            return Err(StorageError::damaged(&path, "its checksum does not match"));
        }
        Ok(data.into())
    }
}
