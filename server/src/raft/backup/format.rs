//! The snapshot file format: a header, a payload and a checksum.
//!
//! See `trimtab/internal/v1/snapshot_file.proto` for the layout.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message as _;
use trimtab_proto::Checksum;
use trimtab_proto::internal::v1::SnapshotFileHeader;

/// The first bytes of a snapshot file.
const MAGIC: &[u8; 8] = b"TRIMSNAP";

pub const VERSION: u32 = 1;

/// Size of the magic bytes, version and header length.
const PREFIX_BYTES: usize = 16;

/// Size of the trailing checksum.
const CHECKSUM_BYTES: usize = 8;

const HEADER_BYTES_MAX: usize = 64 << 10;

/// Maximum size of the chunks returned by [`encode`].
pub const CHUNK_BYTES: usize = 1 << 20;

/// Maximum file size: the largest snapshot that replicas can exchange, plus the header and
/// checksum.
pub const FILE_BYTES_MAX: u64 = crate::raft::snapshot_receiver::SNAPSHOT_BYTES_MAX
    + (PREFIX_BYTES + HEADER_BYTES_MAX + CHECKSUM_BYTES) as u64;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    #[error("not a snapshot file")]
    BadMagic,
    #[error("the file is damaged or incomplete (checksum mismatch)")]
    Damaged,
    #[error("unsupported format version {found} (expected {VERSION})")]
    Version { found: u32 },
    #[error("invalid header: {0}")]
    Header(prost::DecodeError),
    #[error("invalid header length: {0} bytes")]
    HeaderLength(usize),
}

/// Encodes a file as chunks of at most [`CHUNK_BYTES`], without copying the state.
pub fn encode(header: &SnapshotFileHeader, mut state: Bytes) -> Vec<Bytes> {
    let header = header.encode_to_vec();
    let mut start = BytesMut::with_capacity(PREFIX_BYTES + header.len());
    start.put_slice(MAGIC);
    start.put_u32_le(VERSION);
    start.put_u32_le(header.len() as u32);
    start.put_slice(&header);

    let mut parts = vec![start.freeze()];
    while !state.is_empty() {
        parts.push(state.split_to(state.len().min(CHUNK_BYTES)));
    }

    let mut checksum = Checksum::default();
    for part in &parts {
        checksum.update(part);
    }
    parts.push(Bytes::copy_from_slice(&checksum.finish().to_le_bytes()));
    parts
}

/// Decodes a file into its header and encoded state.
pub fn decode(file: &Bytes) -> Result<(SnapshotFileHeader, Bytes), FormatError> {
    if !file.starts_with(MAGIC) {
        return Err(FormatError::BadMagic);
    }

    // Verify the checksum first, since nothing else in a damaged file can be trusted.
    let (content, checksum) = file
        .split_last_chunk::<CHECKSUM_BYTES>()
        .ok_or(FormatError::Damaged)?;
    if trimtab_proto::checksum(content) != u64::from_le_bytes(*checksum) {
        return Err(FormatError::Damaged);
    }

    let damaged = |_| FormatError::Damaged;
    let mut content = file.slice(..content.len());
    let _magic = content.try_get_u64_le().map_err(damaged)?;
    let version = content.try_get_u32_le().map_err(damaged)?;
    if version != VERSION {
        return Err(FormatError::Version { found: version });
    }

    let header_length = content.try_get_u32_le().map_err(damaged)? as usize;
    if header_length > content.len() {
        return Err(FormatError::HeaderLength(header_length));
    }
    let header =
        SnapshotFileHeader::decode(content.split_to(header_length)).map_err(FormatError::Header)?;
    Ok((header, content))
}

#[cfg(test)]
mod tests;
