//! Fuzzes recovery from a corrupt write-ahead log segment.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use raft::eraftpb::{Entry, HardState, Snapshot, SnapshotMetadata};
use trimtab_registry::replica::ReplicaId;
use trimtab_server::raft::message::check_entries;
use trimtab_server::raft::storage::records::Identity;
use trimtab_server::raft::storage::store::{Round, Storage};

use crate::Target;
use crate::disk::Disk;

/// Loads the input as a data directory's newest segment, both as is and with valid checksums.
pub const TARGET: Target = Target {
    name: "log_segment",
    run,
    seeds: || vec![FILES[SEGMENT_NAME].clone()],
};

const SEGMENT: u64 = 2;
const SEGMENT_NAME: &str = "00000002.wal";
const SECTOR_BYTES: usize = 512;
const HEADER_BYTES: usize = 12;

/// A data directory with a snapshot and one entry.
static FILES: LazyLock<BTreeMap<String, Vec<u8>>> = LazyLock::new(|| {
    let disk = Disk::default();
    let mut storage = open(&disk).expect("an empty directory");
    let hard_state = HardState {
        term: 1,
        vote: 1,
        commit: 1,
    };
    let snapshot = Snapshot {
        data: "state".into(),
        metadata: Some(SnapshotMetadata {
            index: 1,
            term: 1,
            ..SnapshotMetadata::default()
        }),
    };
    storage.bootstrap(7, &snapshot, &hard_state).expect("saved");
    let entry = Entry {
        index: 2,
        term: 1,
        data: "command".into(),
        ..Entry::default()
    };
    let round = Round {
        installed: None,
        entries: &[entry],
        hard_state: &hard_state,
    };
    storage.save(round).expect("saved");
    disk.files()
});

fn run(input: &[u8]) -> Option<()> {
    let _unchanged = load(input.to_vec());
    load(with_checksums(input.to_vec()))
}

fn open(disk: &Disk) -> Option<Storage> {
    let identity = Identity::without_cluster(ReplicaId(1), 1);
    Storage::open_on("data".as_ref(), disk.attach(), 4 * SECTOR_BYTES, identity).ok()
}

fn load(segment: Vec<u8>) -> Option<()> {
    let mut files = FILES.clone();
    files.insert(SEGMENT_NAME.to_owned(), segment);
    let disk = Disk::default();
    disk.replace(files);
    let saved = open(&disk)?.load().ok()??;
    check_entries(&saved).ok()
}

/// Recomputes every record's checksums, which a fuzzer can't guess.
fn with_checksums(mut segment: Vec<u8>) -> Vec<u8> {
    let mut offset = 0;
    while let Some(length) = segment[offset..].first_chunk::<4>().copied() {
        let bytes = HEADER_BYTES + u32::from_le_bytes(length) as usize;
        let end = offset + bytes.next_multiple_of(SECTOR_BYTES);
        let Some(record) = segment.get_mut(offset..end) else {
            break;
        };
        let of_payload = crc32fast::hash(&record[HEADER_BYTES..]).to_le_bytes();
        let position = [SEGMENT.to_le_bytes(), (offset as u64).to_le_bytes()].concat();
        let of_header = crc32fast::hash(&[&length[..], &of_payload, &position].concat());
        record[4..8].copy_from_slice(&of_payload);
        record[8..12].copy_from_slice(&of_header.max(1).to_le_bytes());
        offset = end;
    }
    segment
}
