//! Storage tests using real files and a fault-injecting disk.

use std::io::ErrorKind;
use std::path::Path;

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot, SnapshotMetadata};

use super::error::StorageError;
use super::files::temp_name;
use super::recovery::{PersistedState, read_stopped};
use super::store::{Round, Storage};
use super::testing::Disk;
use crate::raft::storage::records::{Identity, LogPosition};

mod damage;
mod model;

const IDENTITY: Identity = Identity {
    replica_id: 1,
    disk_id: 8,
    cluster_id: 0,
};

/// A small segment size, to force frequent rotation.
const SEGMENT_BYTES: usize = 4_096;

fn entries(range: std::ops::RangeInclusive<u64>, term: u64) -> Vec<Entry> {
    let entry = |index| Entry {
        index,
        term,
        data: format!("{index}@{term}").into_bytes().into(),
        ..Entry::default()
    };
    range.map(entry).collect()
}

fn snapshot(index: u64, term: u64, length: usize) -> Snapshot {
    Snapshot {
        data: vec![index as u8; length].into(),
        metadata: Some(SnapshotMetadata {
            index,
            term,
            conf_state: Some(ConfState {
                voters: vec![1, 2, 3],
                ..ConfState::default()
            }),
            log_hash: 0,
        }),
    }
}

fn hard_state(term: u64, commit: u64) -> HardState {
    HardState {
        term,
        vote: 1,
        commit,
    }
}

fn append(storage: &mut Storage, entries: &[Entry], state: HardState) -> Result<(), StorageError> {
    storage.save(Round {
        installed: None,
        entries,
        hard_state: &state,
    })
}

/// Returns the state after bootstrapping at index 1 and appending entries 2 to 9 in term 2.
fn expected() -> PersistedState {
    PersistedState {
        hard_state: hard_state(2, 5),
        snapshot: snapshot(1, 1, 10),
        base: LogPosition { index: 1, term: 1 },
        entries: entries(2..=9, 2),
    }
}

fn populate(mut storage: Storage) -> Storage {
    assert_eq!(storage.load().expect("loads"), None);
    let bootstrapped = storage.bootstrap(7, &snapshot(1, 1, 10), &hard_state(1, 1));
    bootstrapped.expect("bootstraps");
    for index in 2..=9 {
        let appended = append(&mut storage, &entries(index..=index, 2), hard_state(2, 5));
        appended.expect("appends");
    }
    storage
}

fn bootstrapped(directory: &Path) -> Storage {
    populate(Storage::open(directory, IDENTITY).expect("opens"))
}

fn open_on(disk: &Disk) -> Result<Storage, StorageError> {
    Storage::open_on(Path::new("a disk"), disk.attach(), SEGMENT_BYTES, IDENTITY)
}

fn loaded(storage: &Storage) -> PersistedState {
    storage.load().expect("loads").expect("is bootstrapped")
}

#[test]
fn killed_replica_has_all_saved_entries_after_a_restart() {
    let directory = tempfile::tempdir().expect("tempdir");
    let running = bootstrapped(directory.path());
    // Copy the files while they're still open, to mimic a killed process.
    let copy = tempfile::tempdir().expect("tempdir");
    for file in std::fs::read_dir(directory.path()).expect("reads") {
        let file = file.expect("reads");
        std::fs::copy(file.path(), copy.path().join(file.file_name())).expect("copies");
    }
    drop(running);
    let stored = read_stopped(copy.path()).expect("reads");
    assert_eq!(
        (stored.identity.cluster_id, stored.state),
        (7, Some(expected()))
    );
    let mut storage = Storage::open(copy.path(), IDENTITY).expect("opens");
    assert_eq!(loaded(&storage), expected());
    append(&mut storage, &entries(10..=10, 3), hard_state(3, 9)).expect("appends");
}

#[test]
fn directory_is_exclusive_to_one_replica() {
    let directory = tempfile::tempdir().expect("tempdir");
    let first = bootstrapped(directory.path());
    let second = Storage::open(directory.path(), IDENTITY).expect_err("is in use");
    assert!(matches!(second, StorageError::InUse { .. }), "{second}");
    let error = read_stopped(directory.path()).expect_err("is in use");
    assert!(matches!(error, StorageError::InUse { .. }), "{error}");
    drop(first);
    let other = Identity {
        replica_id: 2,
        ..IDENTITY
    };
    let rejected = Storage::open(directory.path(), other).expect_err("belongs to another replica");
    let rejected = rejected.to_string();
    assert!(
        rejected.contains("belongs to replica 1 of cluster 0000000000000007, not to replica 2"),
        "{rejected}"
    );
    let elsewhere = Identity {
        cluster_id: 8,
        ..IDENTITY
    };
    let storage = Storage::open(directory.path(), elsewhere).expect("the same replica");
    assert_eq!(storage.identity().cluster_id, 7);
}

#[test]
fn gap_is_rejected_and_changes_nothing() {
    let disk = Disk::default();
    let mut storage = populate(open_on(&disk).expect("opens"));
    let rejected = append(&mut storage, &entries(11..=12, 3), hard_state(3, 5));
    assert!(matches!(rejected, Err(StorageError::Inconsistent { .. })));
    append(&mut storage, &[], hard_state(2, 5)).expect("appends");
    assert_eq!(loaded(&storage), expected());
}

#[test]
fn incomplete_first_segment_is_created_again() {
    let directory = tempfile::tempdir().expect("tempdir");
    let left = directory.path().join(temp_name("00000001.wal"));
    std::fs::write(&left, [0; 700]).expect("writes");
    let storage = Storage::open(directory.path(), IDENTITY).expect("starts");
    assert_eq!(storage.load().expect("loads"), None);
    assert!(!left.exists());
}

#[test]
fn failed_write_blocks_further_writes_until_reopen() {
    let disk = Disk::default();
    let mut storage = populate(open_on(&disk).expect("opens"));
    disk.fail_after(0);
    let error = append(&mut storage, &entries(10..=10, 2), hard_state(2, 9)).expect_err("fails");
    let message = error.to_string();
    assert!(
        message.contains("a disk/00000003.wal: input/output error"),
        "{message}"
    );
    assert!(error.is_transient());
    let error = storage.reopen().expect_err("is still broken");
    assert!(error.is_transient(), "{error}");
    disk.heal();
    let error =
        append(&mut storage, &entries(10..=10, 2), hard_state(2, 9)).expect_err("is closed");
    assert!(error.is_transient(), "{error}");
    storage.reopen().expect("works again");
    assert_eq!(loaded(&storage), expected());
    append(&mut storage, &entries(10..=10, 2), hard_state(2, 9)).expect("appends");
}

#[test]
fn reopen_rejects_a_different_disk() {
    let directory = tempfile::tempdir().expect("tempdir");
    let (data, aside) = (
        directory.path().join("data"),
        directory.path().join("aside"),
    );
    let mut storage = bootstrapped(&data);
    std::fs::rename(&data, &aside).expect("renames");
    // Simulate an unmounted volume: the directory is first missing, then empty.
    assert!(storage.reopen().expect_err("is not there").is_transient());
    std::fs::create_dir(&data).expect("creates");
    assert!(storage.reopen().expect_err("is empty").is_transient());
    let (other, elsewhere) = (
        Identity {
            disk_id: 9,
            ..IDENTITY
        },
        directory.path().join("other"),
    );
    drop(Storage::open(&elsewhere, other).expect("is created"));
    std::fs::remove_dir(&data).expect("removes");
    std::fs::rename(&elsewhere, &data).expect("renames");
    let error = storage.reopen().expect_err("directory was replaced");
    assert!(matches!(error, StorageError::Replaced { .. }), "{error}");
    assert!(!error.is_transient());
    std::fs::remove_dir_all(&data).expect("removes");
    std::fs::rename(&aside, &data).expect("renames");
    storage.reopen().expect("is there again");
    assert_eq!(loaded(&storage), expected());
}

#[test]
fn full_disk_recovers_without_data_loss_once_the_failed_write_fits() {
    let disk = Disk::default();
    let mut storage = populate(open_on(&disk).expect("opens"));
    disk.set_free_space(0);
    let large = |index| Entry {
        data: vec![1; 3 * SEGMENT_BYTES].into(),
        ..entries(index..=index, 2).remove(0)
    };
    let error = append(&mut storage, &[large(10)], hard_state(2, 9)).expect_err("is full");
    let StorageError::Io { source, .. } = error else {
        panic!("{error}");
    };
    assert_eq!(source.kind(), ErrorKind::StorageFull);
    for room in [0, 2 * SEGMENT_BYTES] {
        disk.set_free_space(room);
        let error = storage.reopen().expect_err("there is no room for it");
        assert!(error.is_transient(), "{error}");
        assert_eq!(loaded(&storage), expected());
    }
    disk.set_free_space(5 * SEGMENT_BYTES);
    storage.reopen().expect("has room");
    append(&mut storage, &[large(10)], hard_state(2, 9)).expect("is written");
    assert_eq!(loaded(&storage).entries.len(), 9);
}

#[test]
fn old_segments_and_snapshots_are_removed() {
    let disk = Disk::default();
    let mut storage = populate(open_on(&disk).expect("opens"));
    for index in 10..200 {
        append(
            &mut storage,
            &entries(index..=index, 2),
            hard_state(2, index - 1),
        )
        .expect("appends");
    }
    assert!(disk.files().len() > 20);
    let file = storage.snapshot_files().write(&snapshot(180, 2, 10));
    let base = LogPosition {
        index: 179,
        term: 2,
    };
    let compacted = storage.compact(file.expect("writes"), base, &hard_state(2, 198));
    compacted.expect("compacts");
    let saved = loaded(&storage);
    assert_eq!((saved.base, saved.entries), (base, entries(180..=199, 2)));
    let left: Vec<String> = disk.files().into_keys().collect();
    assert!(left.contains(&"180.snapshot".to_owned()), "{left:?}");
    assert!(left.len() < 10, "{left:?}");
}

#[test]
fn snapshot_written_in_parts_round_trips() {
    const MIB: usize = 1 << 20;
    let directory = tempfile::tempdir().expect("a directory");
    let files = bootstrapped(directory.path()).snapshot_files();
    let sizes = [0, 1, MIB - 1, MIB, 7, 2 * MIB + 3, 0, MIB - 2];
    let parts = sizes.map(|size| Vec::from_iter((0..size).map(|at| ((size + at) % 251) as u8)));
    let metadata = snapshot(5, 2, 0).get_metadata().clone();
    let file = files.write_parts(metadata, &parts).expect("writes");
    assert!(files.read(&file).expect("reads") == parts.concat());
}
