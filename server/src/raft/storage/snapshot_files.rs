//! Snapshot file I/O, usable from any thread.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use raft::eraftpb::{Snapshot, SnapshotMetadata};
use trimtab_proto::Checksum;

use super::error::StorageError;
use super::files::{Files, snapshot_name, temp_name};
use crate::raft::storage::records::SnapshotFile;

/// Maximum number of snapshot bytes written between syncs. A large sync would delay the write-ahead
/// log, which is on the same disk.
const WRITE_BUFFER_BYTES: usize = 1 << 20;

#[derive(Debug, Clone)]
pub struct SnapshotFiles {
    pub(super) path: PathBuf,
    pub(super) files: Arc<dyn Files>,
}

impl SnapshotFiles {
    /// Writes and syncs a snapshot file. The snapshot doesn't take effect until a write-ahead log
    /// segment references the file.
    pub fn write(&self, snapshot: &Snapshot) -> Result<SnapshotFile, StorageError> {
        let metadata = snapshot.metadata.clone().unwrap_or_default();
        self.write_parts(metadata, [&snapshot.data])
    }

    /// Like [`Self::write`], but streams arbitrarily sized parts, holding only one in memory at a
    /// time.
    pub fn write_parts(
        &self,
        metadata: SnapshotMetadata,
        parts: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> Result<SnapshotFile, StorageError> {
        let name = snapshot_name(metadata.index);
        let mut length = 0;
        let mut checksum = Checksum::default();
        let parts = parts.into_iter().inspect(|part| {
            length += part.as_ref().len() as u64;
            checksum.update(part.as_ref());
        });

        let written = self.write_file(&name, parts);
        if written.is_err() {
            // Remove the partial file, because the disk may be full. The next snapshot will have a
            // different name, so it wouldn't reclaim the space.
            let _ = self.files.remove(&temp_name(&name));
        }
        written.map_err(StorageError::io("write", &self.path.join(&name)))?;

        Ok(SnapshotFile {
            metadata,
            length,
            checksum: checksum.finish(),
        })
    }

    fn write_file(&self, name: &str, parts: impl Iterator<Item: AsRef<[u8]>>) -> io::Result<()> {
        let temporary = temp_name(name);
        let mut file = self.files.create(&temporary)?;

        let mut offset = 0;
        let mut buffer = Vec::with_capacity(WRITE_BUFFER_BYTES);
        for part in parts {
            for bytes in part.as_ref().chunks(WRITE_BUFFER_BYTES) {
                if buffer.len() + bytes.len() > WRITE_BUFFER_BYTES {
                    file.write_at(offset, &buffer)?;
                    file.sync()?;
                    offset += buffer.len();
                    buffer.clear();
                }
                buffer.extend_from_slice(bytes);
            }
        }

        file.write_at(offset, &buffer)?;
        file.sync()?;

        self.files.rename(&temporary, name)?;
        self.files.sync()
    }

    /// Reads a snapshot's data and verifies its length and checksum.
    pub fn read(&self, file: &SnapshotFile) -> Result<Bytes, StorageError> {
        let name = snapshot_name(file.index());
        let path = self.path.join(&name);
        let data = self
            .files
            .read(&name)
            .map_err(StorageError::reading(&path))?;

        if data.len() as u64 != file.length {
            let reason = format!("file is {} bytes, expected {}", data.len(), file.length);
            return Err(StorageError::damaged(&path, reason));
        }
        if trimtab_proto::checksum(&data) != file.checksum {
            return Err(StorageError::damaged(&path, "checksum mismatch"));
        }
        Ok(data.into())
    }
}
