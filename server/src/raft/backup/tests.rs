//! Backup and restore tests.

use std::fs;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use raft::eraftpb::{Entry, HardState};
use tempfile::TempDir;
use trimtab_proto::internal::v1::{SnapshotFileHeader, SnapshotFileSource};
use trimtab_registry::cluster_version::SUPPORTED;
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::revision::Position;
use trimtab_registry::state::Registry;
use trimtab_registry::timestamp::Timestamp;

use super::error::BackupError;
use super::file::SnapshotFile;
use super::format;
use super::restore::{REVISION_BUMP, RestoreOptions, restore};
use crate::raft::backup::data_dir::StoppedReplica;
use crate::raft::backup::summary::{Summary, summarize};
use crate::raft::entry::{State, encode_command, encode_state};
use crate::raft::membership::Membership;
use crate::raft::storage::error::StorageError;
use crate::raft::storage::records::Identity;
use crate::raft::storage::store::{Round, Storage};
use crate::raft::testing::register;

/// Returns a registry with one instance, at index 7 and term 3.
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

fn options() -> RestoreOptions {
    RestoreOptions {
        replica_id: ReplicaId(4),
        advertise: "127.0.0.1:7074".to_owned(),
        revision_bump: REVISION_BUMP,
        settle: Duration::from_secs(3),
    }
}

/// Appends entries to a data directory's log, leaving the last `unconfirmed` beyond the commit
/// index.
fn append(directory: &Path, entries: &[Entry], unconfirmed: u64) {
    let identity = Identity::without_cluster(options().replica_id, 1);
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
        index: 7 + REVISION_BUMP + after,
        data,
        ..Entry::default()
    }
}

#[test]
fn saved_state_can_be_read_and_an_invalid_one_is_rejected() {
    let directory = TempDir::new().expect("a temporary directory");
    let registry = registry();
    let state = encode_state(&Membership::default(), &registry);
    let read = write(&directory, state.clone()).expect("valid");
    assert_eq!(read.state.registry, registry);

    let rejected = |state: Bytes| {
        let rejected = write(&directory, state).expect_err("invalid");
        assert!(matches!(rejected, BackupError::State { .. }), "{rejected}");
        rejected.to_string()
    };
    // Override the cluster version by appending the field again. In protobuf, the last value wins.
    let mut newer = state.to_vec();
    newer.extend([2 << 3, SUPPORTED as u8 + 1]);
    let message = rejected(newer.into());
    let found = format!("cluster version {} is not supported", SUPPORTED + 1);
    assert!(message.contains(&found), "{message}");
    rejected(state.slice(..state.len() - 1));
}

#[test]
fn restored_directory_is_a_new_cluster_with_later_revisions() {
    let directory = TempDir::new().expect("a temporary directory");
    let (one, other) = (directory.path().join("one"), directory.path().join("other"));
    let restored = restore(snapshot(), &one, &options()).expect("restored");
    assert_eq!(restored.identity.replica_id, 4);
    assert_eq!(restored.revision.0, 7 + REVISION_BUMP);
    let again = restore(snapshot(), &other, &options()).expect("restored");
    assert_ne!(restored.identity.cluster_id, again.identity.cluster_id);

    let read = StoppedReplica::read(&one).expect("readable");
    assert_eq!(read.identity, restored.identity);
    let (index, term) = (7 + REVISION_BUMP, 4);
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
    restore(snapshot(), &data, &options()).expect("restored");
    let command = encode_command(&register("catalog", "i2"));
    let entries = [
        entry(1, 0, Bytes::new()),
        // A membership change.
        entry(2, 2, Bytes::new()),
        entry(3, 0, command),
    ];
    append(&data, &entries, 2);
    let read = StoppedReplica::read(&data).expect("readable");
    assert_eq!(read.last().index, 7 + REVISION_BUMP + 3);
    assert_eq!(read.snapshot.index, 7 + REVISION_BUMP);
    assert_eq!(
        (read.commit, read.unconfirmed_entries()),
        (7 + REVISION_BUMP + 1, 2)
    );
    assert_eq!(summarize(&read.state.registry).instances, 2);
    assert_eq!(
        read.header(Timestamp::UNIX_EPOCH).source(),
        SnapshotFileSource::Directory
    );
}

#[test]
fn unreadable_entry_is_an_error() {
    let directory = TempDir::new().expect("a temporary directory");
    let data = directory.path().join("data");
    restore(snapshot(), &data, &options()).expect("restored");
    append(&data, &[entry(1, 0, Bytes::from_static(b"\xff?"))], 0);
    let rejected = StoppedReplica::read(&data).expect_err("unreadable");
    let BackupError::Apply { source, .. } = rejected else {
        panic!("{rejected}");
    };
    assert_eq!(source.index, 7 + REVISION_BUMP + 1);
}

#[test]
fn settle_time_only_applies_to_the_first_startup_after_a_restore() {
    let directory = TempDir::new().expect("a temporary directory");
    let data = directory.path().join("data");
    restore(snapshot(), &data, &options()).expect("restored");
    let settle_time = || {
        let identity = Identity::without_cluster(options().replica_id, 1);
        let storage = Storage::open(&data, identity).expect("opens");
        storage.settle_time()
    };
    assert_eq!(settle_time(), Some(Duration::from_secs(3)));
    append(&data, &[entry(1, 0, Bytes::new())], 0);
    assert_eq!(settle_time(), None);
}

#[test]
fn failed_restore_leaves_no_data_directory() {
    let directory = TempDir::new().expect("a temporary directory");
    let data = directory.path().join("data");
    for revision_bump in [u64::MAX, 1 << 62] {
        let rejected = restore(
            snapshot(),
            &data,
            &RestoreOptions {
                revision_bump,
                ..options()
            },
        );
        assert!(matches!(rejected, Err(BackupError::BumpOutOfRange { .. })));
    }
    let rejected = restore(
        snapshot(),
        &data,
        &RestoreOptions {
            revision_bump: 0,
            ..options()
        },
    );
    assert!(matches!(rejected, Err(BackupError::BumpOutOfRange { .. })));
    assert!(!data.exists());

    fs::write(&data, "a file").expect("written");
    assert!(restore(snapshot(), &data, &options()).is_err());
    assert_eq!(fs::read(&data).expect("readable"), b"a file");

    let kept = directory.path().join("kept");
    restore(snapshot(), &kept, &options()).expect("restored");
    let rejected = restore(snapshot(), &kept, &options());
    assert!(matches!(rejected, Err(BackupError::NotEmpty { .. })));
    assert!(StoppedReplica::read(&kept).is_ok());
    let rejected = StoppedReplica::read(&directory.path().join("nowhere"));
    let missing = matches!(
        rejected,
        Err(BackupError::Storage(StorageError::Missing { .. }))
    );
    assert!(missing);
}
