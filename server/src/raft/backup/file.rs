//! Reads and validates snapshot files.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use bytes::Bytes;
use trimtab_proto::internal::v1::SnapshotFileHeader;
use trimtab_registry::printable::sanitize_client_name;

use super::error::BackupError;
use super::format::{FILE_BYTES_MAX, FormatError, decode};
use crate::raft::entry::{State, decode_state};

/// A decoded snapshot file.
#[derive(Debug)]
pub struct SnapshotFile {
    pub header: SnapshotFileHeader,
    pub state: State,
    /// The file's size.
    pub bytes: u64,
}

impl SnapshotFile {
    /// Reads and validates the snapshot at `path`.
    pub fn read(path: &Path) -> Result<Self, BackupError> {
        let file = File::open(path).map_err(io_error(path))?;
        let length = file.metadata().map_err(io_error(path))?.len();
        Self::read_from(file, Some(length), path)
    }

    /// Reads and validates a snapshot from a stream.
    ///
    /// `length` is its size in bytes, if known. `path` is only used in error messages.
    pub fn read_from(
        reader: impl Read,
        length: Option<u64>,
        path: &Path,
    ) -> Result<Self, BackupError> {
        let content = read_bounded(reader, length, path)?;
        let bytes = content.len() as u64;

        let (mut header, encoded_state) = decode(&content).map_err(|source| {
            let path = path.to_owned();
            match source {
                FormatError::Version { .. } => BackupError::Version { path, source },
                FormatError::BadMagic
                | FormatError::Damaged
                | FormatError::Header(_)
                | FormatError::HeaderLength(_) => BackupError::Unusable { path, source },
            }
        })?;
        let state = decode_state(&encoded_state).map_err(|source| BackupError::State {
            path: path.to_owned(),
            source,
        })?;

        // Sanitize the version before it's printed. The file is untrusted, since anyone can compute
        // a valid checksum.
        header.version = sanitize_client_name(&header.version);
        Ok(Self {
            header,
            state,
            bytes,
        })
    }
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> BackupError {
    move |source| BackupError::File {
        action: "read",
        path: path.to_owned(),
        source,
    }
}

fn read_bounded(reader: impl Read, length: Option<u64>, path: &Path) -> Result<Bytes, BackupError> {
    let too_large = |found| BackupError::TooLarge {
        path: path.to_owned(),
        found,
        max: FILE_BYTES_MAX,
    };
    if let Some(length) = length
        && length > FILE_BYTES_MAX
    {
        return Err(too_large(length));
    }

    let capacity = length.and_then(|length| usize::try_from(length).ok());
    let mut content = Vec::with_capacity(capacity.unwrap_or(0));
    // Pipes and devices don't report a length, so bound the read as well. One extra byte is enough
    // to detect oversized input.
    let mut bounded = reader.take(FILE_BYTES_MAX + 1);
    bounded.read_to_end(&mut content).map_err(io_error(path))?;
    if content.len() as u64 > FILE_BYTES_MAX {
        return Err(too_large(content.len() as u64));
    }
    Ok(content.into())
}
