//! Single-replica tests for durability, concurrent proposals and disk failure.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::runtime::Handle as RuntimeHandle;
use trimtab_proto::internal::v1::RaftRequest;
use trimtab_registry::command::{Change, Command, Forget};
use trimtab_registry::outcome::Outcome;
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::revision::Revision;

use super::super::entry::COMMAND_BYTES_MAX;
use super::super::error::ProposeError;
use super::super::handle::Handle;
use super::super::membership::Contact;
use super::super::message::MessageError;
use super::super::start::{bootstrap, start};
use super::super::status::Role;
use super::super::testing::register;
use super::recorder::{ListenerCall, Recorder, WAIT_TIMEOUT, instances, wait_for_status};
use crate::auth::tls_settings::Dialer;
use crate::raft::config::ReplicaConfig;
use crate::raft::storage::records::Identity;
use crate::raft::storage::store::Storage;
use crate::raft::storage::testing::Disk;
use crate::raft::transport::{LocalReplica, Peers};

const ADDRESS: &str = "127.0.0.1:1";

fn identity() -> Identity {
    Identity::without_cluster(ReplicaId(1), 11)
}

fn config(snapshot_count: u64) -> ReplicaConfig {
    ReplicaConfig {
        snapshot_count,
        trailing_entries: 3,
        ..ReplicaConfig::new(identity(), 42)
    }
}

fn start_on(storage: Storage, snapshot_count: u64) -> (Handle, Recorder) {
    start_with(storage, config(snapshot_count))
}

fn start_with(mut storage: Storage, config: ReplicaConfig) -> (Handle, Recorder) {
    if storage.identity().cluster_id == 0 {
        let identity = storage.identity();
        let initial_member = Contact {
            address: ADDRESS.to_owned(),
            disk_id: identity.disk_id,
        };
        let initial_members = [(identity.replica(), initial_member)].into();
        bootstrap(&mut storage, &initial_members).expect("bootstraps");
    }
    let local_replica = LocalReplica {
        id: ReplicaId(1),
        cluster_id: storage.identity().cluster_id,
        contact: Contact {
            address: ADDRESS.to_owned(),
            disk_id: 11,
        },
        dialer: Dialer::default(),
    };
    let peers =
        Peers::new(local_replica, BTreeMap::new(), RuntimeHandle::current()).expect("no addresses");
    let recorder = Recorder::default();
    let handle = start(config, storage, peers, recorder.clone()).expect("starts");
    (handle, recorder)
}

pub(super) fn start_in(directory: &Path) -> (Handle, Recorder) {
    let storage = Storage::open(directory, identity()).expect("opens");
    start_on(storage, 1_000)
}

#[tokio::test]
async fn single_replica_is_ready_without_an_election_timeout() {
    let directory = tempfile::tempdir().expect("tempdir");
    let storage = Storage::open(directory.path(), identity()).expect("opens");
    let config = ReplicaConfig {
        tick_interval: 10 * WAIT_TIMEOUT,
        ..config(1_000)
    };
    let (handle, _) = start_with(storage, config);
    let status = wait_for_status(&handle, |status| status.caught_up).await;
    assert_eq!(
        (status.role, status.leader_id),
        (Role::Leader, ReplicaId(1))
    );
    assert_eq!(status.leader(), Some(ReplicaId(1)));
    assert_eq!(status.members.roles.voters, [1]);
    assert!(status.members.membership.has(ReplicaId(1), 11));
    handle.shutdown().await;
}

#[tokio::test]
async fn acknowledged_command_survives_a_restart() {
    let directory = tempfile::tempdir().expect("tempdir");
    let (handle, _) = start_in(directory.path());
    let outcome = handle.propose(register("catalog", "i1")).await;
    let Ok(Outcome::Registered { revision, lease }) = outcome else {
        panic!("{outcome:?}");
    };
    assert_eq!(revision, lease);
    // Index 1 is the bootstrap snapshot, and index 2 is the new leader's empty entry.
    assert_eq!(revision, Revision(3));
    handle.shutdown().await;

    let (handle, recorder) = start_in(directory.path());
    wait_for_status(&handle, |status| status.caught_up).await;
    assert_eq!(instances(&handle), 1);
    let calls = recorder.calls();
    assert_eq!(
        calls.first(),
        Some(&ListenerCall::Restored { instances: 1 })
    );

    // A clean shutdown leaves nothing to replay.
    assert!(
        !calls
            .iter()
            .any(|call| matches!(call, ListenerCall::Applied { .. }))
    );
    handle.shutdown().await;
}

#[tokio::test]
async fn restarted_replica_continues_from_the_latest_snapshot() {
    let directory = tempfile::tempdir().expect("tempdir");
    let storage = Storage::open(directory.path(), identity()).expect("opens");
    let (handle, _) = start_on(storage, 10);
    for number in 0..25 {
        let command = register("catalog", &format!("i{number}"));
        handle.propose(command).await.expect("is applied");
    }
    wait_for_status(&handle, |status| status.snapshot_index >= 20).await;
    handle.shutdown().await;
    let applied = handle.registry().applied().index;

    let (handle, recorder) = start_in(directory.path());
    assert!(matches!(
        recorder.calls().first(),
        Some(ListenerCall::Restored { instances }) if *instances >= 18
    ));
    let restarted = wait_for_status(&handle, |status| status.caught_up).await;
    assert_eq!(restarted.snapshot_index, applied);
    assert_eq!(instances(&handle), 25);
    handle.shutdown().await;
}

#[tokio::test]
async fn concurrent_proposals_each_get_their_own_result() {
    let directory = tempfile::tempdir().expect("tempdir");
    let (handle, _) = start_in(directory.path());
    let proposals = (0..300).map(|number| {
        let handle = handle.clone();
        async move {
            let command = register("catalog", &format!("i{number}"));
            match handle.propose(command).await {
                Ok(Outcome::Registered { revision, .. }) => revision,
                other => panic!("{other:?}"),
            }
        }
    });
    let mut revisions = join_all(proposals).await;
    revisions.sort_unstable();
    revisions.dedup();
    assert_eq!(revisions.len(), 300);
    assert_eq!(instances(&handle), 300);
    handle.shutdown().await;
}

#[tokio::test]
async fn dry_run_returns_the_outcome_and_changes_nothing() {
    let directory = tempfile::tempdir().expect("tempdir");
    let (handle, _) = start_in(directory.path());
    let planned = handle.dry_run(register("catalog", "i1")).await;
    assert!(matches!(planned, Ok(Outcome::Registered { .. })));
    assert_eq!(instances(&handle), 0);
    handle.shutdown().await;
}

#[tokio::test]
async fn command_that_is_too_large_is_rejected() {
    let directory = tempfile::tempdir().expect("tempdir");
    let (handle, _) = start_in(directory.path());
    let Command::Register(first) = register("catalog", "i1") else {
        panic!("registers");
    };
    let huge = Forget {
        services: vec![first.service; COMMAND_BYTES_MAX / 8],
        change: Change::default(),
    };
    let rejected = handle.propose(Command::Forget(huge)).await;
    assert!(
        matches!(rejected, Err(ProposeError::TooLarge { .. })),
        "{rejected:?}"
    );
    handle.shutdown().await;
}

#[tokio::test]
async fn requests_after_shutdown_are_rejected_as_stopped() {
    let directory = tempfile::tempdir().expect("tempdir");
    let (handle, recorder) = start_in(directory.path());
    wait_for_status(&handle, |status| status.caught_up).await;
    handle.shutdown().await;
    let rejected = handle.propose(register("catalog", "i1")).await;
    assert!(matches!(rejected, Err(ProposeError::Stopped { .. })));
    let rejected = handle.read_barrier().await;
    assert!(matches!(rejected, Err(ProposeError::Stopped { .. })));
    handle.shutdown().await;
    let last = recorder.calls().pop();
    assert!(matches!(
        last,
        Some(ListenerCall::Role {
            is_leader: false,
            ..
        })
    ));
}

#[tokio::test]
async fn dropping_the_last_handle_stops_the_replica_and_frees_its_directory() {
    let directory = tempfile::tempdir().expect("tempdir");
    let (handle, _) = start_in(directory.path());
    handle
        .propose(register("catalog", "i1"))
        .await
        .expect("is applied");
    drop(handle);
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let storage = loop {
        match Storage::open(directory.path(), identity()) {
            Ok(storage) => break storage,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    };
    let (handle, _) = start_on(storage, 1_000);
    wait_for_status(&handle, |status| status.caught_up).await;
    assert_eq!(instances(&handle), 1);
    handle.shutdown().await;
}

#[tokio::test]
async fn replica_with_failed_disk_leaves_consensus_until_the_disk_works() {
    let disk = Disk::default();
    let storage = Storage::open_on(Path::new("memory"), disk.attach(), 1 << 16, identity());
    let (handle, recorder) = start_on(storage.expect("opens"), 1_000);
    handle
        .propose(register("catalog", "i1"))
        .await
        .expect("is applied");
    disk.fail_after(0);
    // The proposal is accepted before its write fails, so the outcome is unknown.
    let unknown = handle.propose(register("catalog", "i2")).await;
    assert!(
        matches!(unknown, Err(ProposeError::Unknown { .. })),
        "{unknown:?}"
    );
    let status = wait_for_status(&handle, |status| status.halted.is_some()).await;
    assert!(!status.is_leader());
    assert_eq!((status.leader(), status.fatal), (None, None));
    assert!(status.halted.unwrap_or_default().contains("memory"));
    let last = recorder.calls().pop();
    assert!(matches!(
        last,
        Some(ListenerCall::Role {
            is_leader: false,
            ..
        })
    ));
    let rejected = handle.read_barrier().await;
    assert!(
        matches!(rejected, Err(ProposeError::Halted { .. })),
        "{rejected:?}"
    );
    assert_eq!(instances(&handle), 1);

    disk.heal();
    wait_for_status(&handle, |status| status.is_leader()).await;
    handle
        .propose(register("catalog", "i3"))
        .await
        .expect("is applied");
    handle.shutdown().await;
}

#[tokio::test]
async fn message_for_another_replica_cluster_or_disk_is_rejected() {
    let directory = tempfile::tempdir().expect("tempdir");
    let (handle, _) = start_in(directory.path());
    let request = || RaftRequest {
        to_replica: 1,
        to_disk: 11,
        cluster_id: handle.cluster_id(),
        from_replica: 2,
        from_disk: 12,
        from_address: "127.0.0.1:2".to_owned(),
        messages: Vec::new(),
    };
    assert_eq!(handle.step(request()), Ok(()));
    for (to_replica, cluster_id) in [(1, 9), (2, handle.cluster_id())] {
        let misdirected = RaftRequest {
            to_replica,
            cluster_id,
            ..request()
        };
        let expected = MessageError::Misdirected {
            found: ReplicaId(to_replica),
            found_cluster: cluster_id,
            expected: ReplicaId(1),
            expected_cluster: handle.cluster_id(),
        };
        assert_eq!(handle.step(misdirected), Err(expected.into()));
    }

    let other_disk = RaftRequest {
        to_disk: 99,
        ..request()
    };
    let error = handle.step(other_disk).expect_err("wrong disk").to_string();
    assert!(error.contains("trimtab cluster readmit 1"), "{error}");
}
