//! Writes and reads the records of a segment, and tells a torn record from damage.
//!
//! A record is a header with a checksum and a payload, aligned to sectors.
//!
//! A disk writes each sector completely or not at all. After a power loss any sectors of the newest
//! record may be missing. They read as [`UNUSED`], because a new segment is filled with that byte.
//! Such a record is torn: it was never acknowledged, and the log ends before it. Any other wrong
//! checksum is damage.

use bytes::Bytes;

pub(super) const SECTOR_BYTES: usize = 512;

const HEADER_BYTES: usize = 12;

/// Fills the space of a segment that has no record yet. It is not 0, because failing disks and
/// interrupted copies leave zeros in place of acknowledged records. UTF-8 does not have this byte,
/// so no text of a user has it.
pub(super) const UNUSED: u8 = 0xfe;

/// Fills the last sector of a record, so that it never looks unused.
const PADDING: u8 = 0xff;

/// The fields before a payload, as little-endian numbers. The last one is the checksum of the
/// header.
struct Header {
    payload_bytes: u32,
    /// The checksum of payload and padding.
    checksum: u32,
}

impl Header {
    /// Reads the header at `offset` in a segment. Its checksum includes the segment and the offset,
    /// so that bytes from another place are not valid.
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

    /// The checksum of the header and its place. It is never 0, so that zeros are never a valid
    /// header.
    fn header_checksum(&self, segment: u64, offset: usize) -> u32 {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&self.payload_bytes.to_le_bytes());
        hasher.update(&self.checksum.to_le_bytes());
        hasher.update(&segment.to_le_bytes());
        hasher.update(&(offset as u64).to_le_bytes());
        hasher.finalize().max(1)
    }
}

/// The first bytes of a record. The payload is appended to them.
pub(super) fn new_record() -> Vec<u8> {
    vec![0; HEADER_BYTES]
}

/// Completes a record for `offset` in a segment.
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

/// The offset of the first valid header after `offset`.
pub(super) fn next_header(segment: u64, bytes: &[u8], offset: usize) -> Option<usize> {
    let mut later = (offset..bytes.len()).step_by(SECTOR_BYTES).skip(1);
    later.find(|at| Header::read(segment, *at, &bytes[*at..]).is_some())
}

/// Damage that a torn write can't explain.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum DamagedRecord {
    #[error("the checksum of a record's header does not match")]
    HeaderChecksum,
    #[error("a record is missing, and others follow")]
    Missing,
    #[error("a record is cut short")]
    Truncated,
    #[error("the checksum of a record does not match")]
    Checksum,
}

/// Reads the payload at `offset` in a segment, and the offset of the next record. `None` at the end
/// of the log: nothing follows, or a torn record.
pub(super) fn read(
    segment: u64,
    bytes: &Bytes,
    offset: usize,
) -> Result<Option<(Bytes, usize)>, DamagedRecord> {
    let rest = bytes.get(offset..).unwrap_or_default();
    let Some(header) = Header::read(segment, offset, rest) else {
        // Without a valid header, the log ends here only if the sector was never written and no
        // record follows. Later sectors may have data: a torn record can lack just its first
        // sector.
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
        return Ok(Some((bytes.slice(payload), end)));
    }

    // The next record is written only after this one was synced. So a record that is followed by
    // any data was complete once, and its wrong checksum is damage.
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

    /// A segment with these payloads, and the offset of each record.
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
        while let Some((payload, next)) = read(SEGMENT, &bytes, offset)? {
            found.push(payload.to_vec());
            offset = next;
        }
        Ok(found)
    }

    fn payloads() -> impl Strategy<Value = Vec<Vec<u8>>> {
        let payload = prop::collection::vec(1_u8.., 1..2_000);
        prop::collection::vec(payload, 1..5)
    }

    proptest! {
        #[test]
        fn any_lost_sectors_of_newest_record_give_back_all_others(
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
