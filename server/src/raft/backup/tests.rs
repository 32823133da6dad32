//! Tests that save, restore and continue a registry.

use std::fs;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use raft::eraftpb::{Entry, HardState};
use tempfile::TempDir;
use trimtab_proto::internal::v1::{SnapshotFileHeader, SnapshotFileSource};
use trimtab_registry::cluster_version::SUPPORTED;
use trimtab_registry::revision::Position;
use trimtab_registry::state::Registry;

use super::error::BackupError;
use super::file::SnapshotFile;
use super::format;
use super::restore::{REVISION_JUMP, RestoreOptions, restore};
use crate::raft::backup::data_dir::StoppedReplica;
use crate::raft::backup::summary::{Summary, summarize};
use crate::raft::entry::{State, encode_command, encode_state};
use crate::raft::membership::Membership;
use crate::raft::storage::error::StorageError;
use crate::raft::storage::records::Identity;
use crate::raft::storage::store::{Round, Storage};
use crate::raft::testing::register;

/// A registry with one instance, at entry 7 of term 3.
fn registry() -> Registry {
    let mut registry = Registry::new();
    let at = Position { index: 7, term: 3 };
    assert!(
        registry
            .apply(at, &register("catalog", "i1"))
            .outcome
            .is_ok()
    );
    registry
}

fn header() -> SnapshotFileHeader {
    SnapshotFileHeader {
        cluster_id: 1,
        saved_by: 1,
        version: "0.1.0".to_owned(),
        source: SnapshotFileSource::Quorum.into(),
        ..SnapshotFileHeader::default()
    }
}

fn write(directory: &TempDir, state: Bytes) -> Result<SnapshotFile, BackupError> {
    let path = directory.path().join("snap");
    let file = format::encode(&header(), state).concat();
    fs::write(&path, file).expect("written");
    SnapshotFile::read(&path)
}

fn snapshot() -> SnapshotFile {
    let state = State {
        membership: Membership::default(),
        registry: registry(),
    };
    SnapshotFile {
        header: header(),
        state,
        bytes: 0,
    }
}

fn plan() -> RestoreOptions {
    RestoreOptions {
        replica_id: 4,
        advertise: "127.0.0.1:7074".to_owned(),
        jump: REVISION_JUMP,
        settle: Duration::from_secs(3),
    }
}

/// Appends entries to the log in a data directory. The last `unconfirmed` are not known to be
/// committed.
fn append(directory: &Path, entries: &[Entry], unconfirmed: u64) {
    let identity = Identity::without_cluster(plan().replica_id, 1);
    let mut storage = Storage::open(directory, identity).expect("opens");
    let last = entries.last().expect("some");
    let hard_state = HardState {
        term: last.term,
        vote: 4,
        commit: last.index - unconfirmed,
    };
    let round = Round {
        installed: None,
        entries,
        hard_state: &hard_state,
    };
    storage.save(round).expect("saved");
}

fn entry(after: u64, entry_type: i32, data: Bytes) -> Entry {
    Entry {
        entry_type,
        term: 5,
        index: 7 + REVISION_JUMP + after,
        data,
        ..Entry::default()
    }
}

#[test]
fn saved_state_can_be_read_and_an_invalid_one_is_refused() {
    let directory = TempDir::new().expect("a temporary directory");
    let registry = registry();
    let state = encode_state(&Membership::default(), &registry);
    let read = write(&directory, state.clone()).expect("valid");
    assert_eq!(read.state.registry, registry);

    let refused = |state: Bytes| {
        let refused = write(&directory, state).expect_err("invalid");
        assert!(matches!(refused, BackupError::State { .. }), "{refused}");
        refused.to_string()
    };
    // If a field occurs twice, its last value counts.
    let mut newer = state.to_vec();
    newer.extend([2 << 3, SUPPORTED as u8 + 1]);
    let told = refused(newer.into());
    let found = format!("the cluster has version {}", SUPPORTED + 1);
    assert!(told.contains(&found), "{told}");
    let told = refused(state.slice(..state.len() - 1));
    assert!(told.contains("cannot be read"), "{told}");
}

#[test]
fn restored_directory_is_a_new_cluster_with_later_revisions() {
    let directory = TempDir::new().expect("a temporary directory");
    let (one, other) = (directory.path().join("one"), directory.path().join("other"));
    let founded = restore(snapshot(), &one, &plan()).expect("restored");
    assert_eq!(founded.identity.replica_id, 4);
    assert_eq!(founded.revision.0, 7 + REVISION_JUMP);
    let again = restore(snapshot(), &other, &plan()).expect("restored");
    assert_ne!(founded.identity.cluster_id, again.identity.cluster_id);

    let read = StoppedReplica::read(&one).expect("readable");
    assert_eq!(read.identity, founded.identity);
    let (index, term) = (7 + REVISION_JUMP, 4);
    assert_eq!(read.last(), Position { index, term });
    assert_eq!(read.unconfirmed_entries(), 0);
    let counts = Summary {
        services: 1,
        groups: 1,
        instances: 1,
    };
    assert_eq!(summarize(&read.state.registry), counts);
}

#[test]
fn uncommitted_entries_are_read_too() {
    let directory = TempDir::new().expect("a temporary directory");
    let data = directory.path().join("data");
    restore(snapshot(), &data, &plan()).expect("restored");
    let command = encode_command(&register("catalog", "i2"));
    let entries = [
        entry(1, 0, Bytes::new()),
        // A membership change.
        entry(2, 2, Bytes::new()),
        entry(3, 0, command),
    ];
    append(&data, &entries, 2);
    let read = StoppedReplica::read(&data).expect("readable");
    assert_eq!(read.last().index, 7 + REVISION_JUMP + 3);
    assert_eq!(read.snapshot.index, 7 + REVISION_JUMP);
    assert_eq!(
        (read.commit, read.unconfirmed_entries()),
        (7 + REVISION_JUMP + 1, 2)
    );
    assert_eq!(summarize(&read.state.registry).instances, 2);
    assert_eq!(read.header(0).source(), SnapshotFileSource::Directory);
}

#[test]
fn unreadable_entry_is_an_error() {
    let directory = TempDir::new().expect("a temporary directory");
    let data = directory.path().join("data");
    restore(snapshot(), &data, &plan()).expect("restored");
    append(&data, &[entry(1, 0, Bytes::from_static(b"\xff?"))], 0);
    let refused = StoppedReplica::read(&data)
        .expect_err("unreadable")
        .to_string();
    let named = format!("log entry {} cannot be applied", 7 + REVISION_JUMP + 1);
    assert!(refused.contains(&named), "{refused}");
}

#[test]
fn registry_counts_as_new_only_at_the_first_start_after_a_restore() {
    let directory = TempDir::new().expect("a temporary directory");
    let data = directory.path().join("data");
    restore(snapshot(), &data, &plan()).expect("restored");
    let settles_for = || {
        let identity = Identity::without_cluster(plan().replica_id, 1);
        let storage = Storage::open(&data, identity).expect("opens");
        storage.settles_for()
    };
    assert_eq!(settles_for(), Some(Duration::from_secs(3)));
    append(&data, &[entry(1, 0, Bytes::new())], 0);
    assert_eq!(settles_for(), None);
}

#[test]
fn failed_restore_leaves_no_data_directory() {
    let directory = TempDir::new().expect("a temporary directory");
    let data = directory.path().join("data");
    for jump in [u64::MAX, 1 << 62] {
        let refused = restore(snapshot(), &data, &RestoreOptions { jump, ..plan() });
        assert!(matches!(refused, Err(BackupError::TooFar { .. })));
    }
    let refused = restore(snapshot(), &data, &RestoreOptions { jump: 0, ..plan() });
    assert!(matches!(refused, Err(BackupError::TooFar { .. })));
    assert!(!data.exists());

    fs::write(&data, "a file").expect("written");
    assert!(restore(snapshot(), &data, &plan()).is_err());
    assert_eq!(fs::read(&data).expect("readable"), b"a file");

    let kept = directory.path().join("kept");
    restore(snapshot(), &kept, &plan()).expect("restored");
    let refused = restore(snapshot(), &kept, &plan());
    assert!(matches!(refused, Err(BackupError::NotEmpty { .. })));
    assert!(StoppedReplica::read(&kept).is_ok());
    let refused = StoppedReplica::read(&directory.path().join("nowhere"));
    let missing = matches!(
        refused,
        Err(BackupError::Storage(StorageError::Missing { .. }))
    );
    assert!(missing);
}
