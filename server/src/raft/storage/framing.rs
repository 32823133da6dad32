//! Record framing for log segments.
//!
//! A record consists of a checksummed header and a payload, padded to a sector boundary.
//!
//! Sector writes are atomic, but a power loss can leave any of the last record's sectors unwritten.
//! Those sectors still contain [`UNUSED`], the byte that new segments are filled with. Such a
//! record is *torn*: it was never acknowledged and can be discarded. Any other checksum mismatch is
//! damage.

use bytes::Bytes;

pub(super) const SECTOR_BYTES: usize = 512;

const HEADER_BYTES: usize = 12;

/// Fill byte for unwritten space in a segment.
///
/// Failing disks and interrupted copies can zero out acknowledged records, so a zero fill would
/// make that damage look like unwritten space. `0xfe` never occurs in UTF-8, so user-supplied text
/// can't look unwritten either.
pub(super) const UNUSED: u8 = 0xfe;

/// Pads a record's last sector so that it never looks unused.
const PADDING: u8 = 0xff;

/// A record header, encoded as little-endian integers and followed by its own checksum.
struct Header {
    payload_bytes: u32,
    /// CRC32 of the payload and padding.
    checksum: u32,
}

impl Header {
    /// Reads the header at `offset` in a segment. The checksum covers the segment number and
    /// offset, so a misplaced record is invalid.
    fn read(segment: u64, offset: usize, bytes: &[u8]) -> Option<Self> {
        let (numbers, _) = bytes.get(..HEADER_BYTES)?.as_chunks::<4>();
        let numbers = <[[u8; 4]; 3]>::try_from(numbers).ok()?;
        let [payload_bytes, checksum, header_checksum] = numbers.map(u32::from_le_bytes);
        let header = Self {
            payload_bytes,
            checksum,
        };
        (header_checksum == header.header_checksum(segment, offset)).then_some(header)
    }

    fn write(&self, segment: u64, offset: usize, record: &mut [u8]) {
        let header_checksum = self.header_checksum(segment, offset);
        let numbers = [self.payload_bytes, self.checksum, header_checksum];
        for (chunk, number) in record.chunks_mut(4).zip(numbers) {
            chunk.copy_from_slice(&number.to_le_bytes());
        }
    }

    /// Returns the checksum of the header and its location. The result is nonzero so that zeroed
    /// data is never a valid header.
    fn header_checksum(&self, segment: u64, offset: usize) -> u32 {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&self.payload_bytes.to_le_bytes());
        hasher.update(&self.checksum.to_le_bytes());
        hasher.update(&segment.to_le_bytes());
        hasher.update(&(offset as u64).to_le_bytes());
        hasher.finalize().max(1)
    }
}

/// Returns a buffer with space reserved for the header, ready for a payload to be appended.
pub(super) fn new_record() -> Vec<u8> {
    vec![0; HEADER_BYTES]
}

/// Pads a record and fills in its header for the given segment and offset.
pub(super) fn seal(segment: u64, offset: usize, mut record: Vec<u8>) -> Vec<u8> {
    let payload_bytes = record.len() - HEADER_BYTES;
    record.resize(record.len().next_multiple_of(SECTOR_BYTES), PADDING);
    let header = Header {
        payload_bytes: payload_bytes as u32,
        checksum: crc32fast::hash(&record[HEADER_BYTES..]),
    };
    header.write(segment, offset, &mut record);
    record
}

fn is_unused(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == UNUSED)
}

/// Returns the offset of the first valid header after `offset`.
pub(super) fn next_header(segment: u64, bytes: &[u8], offset: usize) -> Option<usize> {
    let mut later = (offset..bytes.len()).step_by(SECTOR_BYTES).skip(1);
    later.find(|at| Header::read(segment, *at, &bytes[*at..]).is_some())
}

/// Damage that a torn write can't explain.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum DamagedRecord {
    #[error("record header checksum mismatch")]
    HeaderChecksum,
    #[error("record missing from the middle of the log")]
    Missing,
    #[error("truncated record")]
    Truncated,
    #[error("record checksum mismatch")]
    Checksum,
}

/// A record that passed its checksum.
pub(super) struct Frame {
    pub(super) payload: Bytes,
    /// Where the following record starts.
    pub(super) next_offset: usize,
}

/// Returns the record at `offset`, or `None` at the end of the log or a torn record.
pub(super) fn read(
    segment: u64,
    bytes: &Bytes,
    offset: usize,
) -> Result<Option<Frame>, DamagedRecord> {
    let rest = bytes.get(offset..).unwrap_or_default();
    let Some(header) = Header::read(segment, offset, rest) else {
        // An invalid header only marks the end of the log if its sector is unwritten and no valid
        // header follows. Other data in later sectors is allowed, because a torn write may have
        // stored everything but the record's first sector.
        let first_sector = rest.get(..SECTOR_BYTES).unwrap_or(rest);
        if !is_unused(first_sector) {
            return Err(DamagedRecord::HeaderChecksum);
        }
        if next_header(segment, bytes, offset).is_some() {
            return Err(DamagedRecord::Missing);
        }
        return Ok(None);
    };

    let payload = offset + HEADER_BYTES..offset + HEADER_BYTES + header.payload_bytes as usize;
    let end = payload.end.next_multiple_of(SECTOR_BYTES);
    let Some(record) = bytes.get(offset..end) else {
        return Err(DamagedRecord::Truncated);
    };
    if crc32fast::hash(&record[HEADER_BYTES..]) == header.checksum {
        return Ok(Some(Frame {
            payload: bytes.slice(payload),
            next_offset: end,
        }));
    }

    // Only the last record can be torn, because each record is synced before the next is written.
    // If any data follows, this record was fully written and has been damaged since.
    let is_torn = record.chunks(SECTOR_BYTES).any(is_unused) && is_unused(&bytes[end..]);
    if is_torn {
        Ok(None)
    } else {
        Err(DamagedRecord::Checksum)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SEGMENT: u64 = 7;

    /// Builds a segment from `payloads` and returns it with each record's offset.
    fn segment(payloads: &[Vec<u8>]) -> (Vec<u8>, Vec<usize>) {
        let (mut bytes, mut offsets) = (Vec::new(), Vec::new());
        for payload in payloads {
            offsets.push(bytes.len());
            let record = [new_record(), payload.clone()].concat();
            bytes.extend(seal(SEGMENT, bytes.len(), record));
        }
        bytes.resize(bytes.len() + 8 * SECTOR_BYTES, UNUSED);
        (bytes, offsets)
    }

    fn read_all(bytes: Vec<u8>) -> Result<Vec<Vec<u8>>, DamagedRecord> {
        let (bytes, mut offset, mut found) = (Bytes::from(bytes), 0, Vec::new());
        while let Some(Frame {
            payload,
            next_offset,
        }) = read(SEGMENT, &bytes, offset)?
        {
            found.push(payload.to_vec());
            offset = next_offset;
        }
        Ok(found)
    }

    fn payloads() -> impl Strategy<Value = Vec<Vec<u8>>> {
        let payload = prop::collection::vec(1_u8.., 1..2_000);
        prop::collection::vec(payload, 1..5)
    }

    proptest! {
        #[test]
        fn torn_final_record_preserves_earlier_records(
            payloads in payloads(),
            is_lost in prop::collection::vec(any::<bool>(), 10),
        ) {
            let (mut bytes, offsets) = segment(&payloads);
            let newest = offsets[offsets.len() - 1];
            let intact = bytes.clone();
            for (sector, is_lost) in bytes[newest..].chunks_mut(SECTOR_BYTES).zip(is_lost) {
                if is_lost {
                    sector.fill(UNUSED);
                }
            }
            let kept = if bytes == intact { payloads.len() } else { payloads.len() - 1 };
            prop_assert_eq!(read_all(bytes), Ok(payloads[..kept].to_vec()));
        }

        #[test]
        fn changed_byte_never_loses_a_record_silently(
            payloads in payloads(),
            position in any::<prop::sample::Index>(),
            bit in 0..8_u32,
        ) {
            let (mut bytes, _) = segment(&payloads);
            let used = bytes.len() - 8 * SECTOR_BYTES;
            bytes[position.index(used)] ^= 1 << bit;
            prop_assert!(read_all(bytes).is_err());
        }

        #[test]
        fn lost_sector_before_newest_record_is_damage(
            payloads in payloads(),
            position in any::<prop::sample::Index>(),
        ) {
            let (mut bytes, offsets) = segment(&payloads);
            let newest = offsets[offsets.len() - 1];
            prop_assume!(newest > 0);
            let sector = position.index(newest / SECTOR_BYTES) * SECTOR_BYTES;
            bytes[sector..sector + SECTOR_BYTES].fill(UNUSED);
            prop_assert!(read_all(bytes).is_err());
        }

        #[test]
        fn zeros_from_any_record_to_the_end_are_damage(
            payloads in payloads(),
            position in any::<prop::sample::Index>(),
        ) {
            let (mut bytes, _) = segment(&payloads);
            let used = bytes.len() - 8 * SECTOR_BYTES;
            bytes[position.index(used)..].fill(0);
            prop_assert!(read_all(bytes).is_err());
        }
    }
}
