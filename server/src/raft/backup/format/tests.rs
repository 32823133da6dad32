//! Tests that a snapshot file either decodes completely or fails with the right error.

use proptest::prelude::*;
use trimtab_proto::internal::v1::SnapshotFileSource;

use super::*;

fn header() -> SnapshotFileHeader {
    SnapshotFileHeader {
        cluster_id: 0xfeed_beef_0000_0001,
        saved_at_ms: 1_700_000_000_000,
        saved_by: 1,
        version: "0.1.0".to_owned(),
        source: SnapshotFileSource::Directory.into(),
        unconfirmed_entries: 3,
    }
}

fn file(state: &[u8]) -> Bytes {
    let parts = encode(&header(), Bytes::copy_from_slice(state));
    assert!(parts.iter().all(|part| part.len() <= CHUNK_BYTES));
    parts.concat().into()
}

/// Appends a valid checksum.
fn sealed(mut content: Vec<u8>) -> Bytes {
    let checksum = trimtab_proto::checksum(&content);
    content.extend_from_slice(&checksum.to_le_bytes());
    content.into()
}

#[test]
fn snapshot_file_round_trip() {
    for length in [0, 1, 1000, CHUNK_BYTES, 2 * CHUNK_BYTES + 7] {
        let state: Vec<u8> = (0..length).map(|at| at as u8).collect();
        let (found, read) = decode(&file(&state)).expect("whole");
        assert_eq!(found, header());
        assert_eq!(read, state);
    }
}

/// Format version 1 is frozen so that files written by older releases stay readable.
#[test]
fn file_format_does_not_change() {
    let file = file(b"state");
    let (content, checksum) = file.split_at(file.len() - CHECKSUM_BYTES);
    let header =
        b"\x09\x01\0\0\0\xef\xbe\xed\xfe\x10\x80\xd0\x95\xff\xbc\x31\x18\x01\x22\x050.1.0\x28\x03\x30\x03";
    let expected = [&b"TRIMSNAP\x01\0\0\0\x1d\0\0\0"[..], header, b"state"].concat();
    assert_eq!(content, expected);
    assert_eq!(checksum, trimtab_proto::checksum(&expected).to_le_bytes());
}

#[test]
fn file_that_is_too_short_or_too_long_is_rejected() {
    let file = file(b"some state");
    for length in 0..file.len() {
        let expected = if length < MAGIC.len() {
            FormatError::BadMagic
        } else {
            FormatError::Damaged
        };
        assert_eq!(decode(&file.slice(..length)), Err(expected), "{length}");
    }
    let longer = [&file[..], b"more"].concat();
    assert_eq!(decode(&longer.into()), Err(FormatError::Damaged));
}

#[test]
fn any_flipped_bit_is_detected() {
    let file = file(b"some state");
    for bit in 0..file.len() * 8 {
        let mut flipped = file.to_vec();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert!(decode(&flipped.into()).is_err(), "bit {bit}");
    }
}

#[test]
fn other_versions_and_other_files_have_different_errors() {
    let mut newer = file(b"some state").to_vec();
    newer.truncate(newer.len() - CHECKSUM_BYTES);
    newer[8] = 2;
    assert_eq!(
        decode(&sealed(newer)),
        Err(FormatError::Version { found: 2 })
    );
    let other = Bytes::from_static(b"redb and more of it, long enough to be anything");
    assert_eq!(decode(&other), Err(FormatError::BadMagic));
    assert_eq!(decode(&Bytes::new()), Err(FormatError::BadMagic));
}

#[test]
fn invalid_header_with_valid_checksum_is_rejected() {
    let mut content = b"TRIMSNAP\x01\0\0\0\x02\0\0\0".to_vec();
    content.extend_from_slice(&[0xff, 0xff]);
    let garbled = decode(&sealed(content)).expect_err("no header");
    assert!(matches!(garbled, FormatError::Header(_)), "{garbled}");

    let huge = sealed(b"TRIMSNAP\x01\0\0\0\xff\xff\xff\xff".to_vec());
    assert!(matches!(decode(&huge), Err(FormatError::HeaderLength(_))));
}

proptest! {
    #[test]
    fn random_bytes_do_not_panic(
        bytes in proptest::collection::vec(any::<u8>(), 0..200),
        framed in any::<bool>(),
    ) {
        let mut file = if framed { b"TRIMSNAP\x01\0\0\0".to_vec() } else { Vec::new() };
        file.extend_from_slice(&bytes);
        let _ = decode(&Bytes::from(file.clone()));
        let _ = decode(&sealed(file));
    }
}
