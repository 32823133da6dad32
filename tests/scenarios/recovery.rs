//! Disaster recovery from a surviving replica or a backup, with callers and instances running.

mod actors;
mod started_empty;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tempfile::TempDir;
use tokio::net::TcpListener;
use tonic::Code;
use trimtab_admin::AdminClient;
use trimtab_admin::change::{ChangeOptions, RollbackTarget, ServiceShift, ShiftTarget, Undo};
use trimtab_client::Error;
use trimtab_client::registry::Replicas;
use trimtab_proto::internal::v1::peer_client::PeerClient;
use trimtab_proto::internal::v1::{RaftRequest, SnapshotFileSource};
use trimtab_proto::v1::{DeregisterRequest, InstanceDetail, InstanceStatus};
use trimtab_proto::view::ServiceView;
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::timestamp::Timestamp;
use trimtab_server::node::Node;
use trimtab_server::raft::backup::data_dir::StoppedReplica;
use trimtab_server::raft::backup::file::SnapshotFile;
use trimtab_server::raft::backup::format;
use trimtab_server::raft::backup::restore::{
    DEFAULT_SETTLE_TIME, REVISION_BUMP, RestoreOptions, restore,
};
use trimtab_server::raft::entry::encode_state;
use trimtab_tests::alarms;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::{WAIT_TIMEOUT, eventually};
use trimtab_tests::harness::config_at;

use self::actors::{instance, start_caller};

async fn switch(operator: &AdminClient, group: &str) -> u64 {
    let shifts = [ServiceShift::new(
        "catalog",
        ShiftTarget::SwitchTo(group.to_owned()),
    )];
    // After a restore the instances may not have renewed their leases yet.
    let mut options = ChangeOptions::default();
    options.force = true;
    options.redeploy = true;
    let patient = operator.clone().with_timeout(WAIT_TIMEOUT);
    let outcome = patient.shift(&shifts, &options).await.expect("switched");
    outcome.revision
}

/// Waits until every caller has acknowledged this revision.
async fn confirmed(operator: &AdminClient, revision: u64) {
    let mut acks = operator.acks(&["catalog".to_owned()], revision);
    while let Some(progress) = acks.next().await.expect("no error") {
        if progress.complete && progress.callers > 0 {
            return;
        }
    }
}

async fn rollback(operator: &AdminClient) -> u64 {
    let targets = [RollbackTarget::new("catalog", Undo::LastGroup)];
    let mut options = ChangeOptions::default();
    options.force = true;
    let patient = operator.clone().with_timeout(WAIT_TIMEOUT);
    let outcome = patient.rollback(&targets, &options).await;
    outcome.expect("rolled back").revision
}

async fn view(operator: &AdminClient) -> ServiceView {
    let patient = operator.clone().with_timeout(WAIT_TIMEOUT);
    patient.resolve("catalog", true).await.expect("resolved")
}

fn status_of(view: &ServiceView, id: &str) -> Option<InstanceStatus> {
    let found = view.instances.iter().find(|instance| instance.id == id);
    found.map(|instance| instance.status())
}

async fn has_alarm(operator: &AdminClient, message: &str) -> bool {
    let status = operator.cluster_status().await.expect("a response");
    alarms::text(&status.alarms).contains(message)
}

async fn leases(operator: &AdminClient) -> Vec<(String, u64)> {
    let status = operator.describe("catalog").await.expect("described");
    let lease = |detail: InstanceDetail| (detail.instance().id.clone(), detail.lease);
    status.instances.into_iter().map(lease).collect()
}

/// Downloads a snapshot from a running cluster to `path`.
async fn save(operator: &AdminClient, allow_stale: bool, path: &Path) -> SnapshotFile {
    let download = operator.save_snapshot(allow_stale).await;
    let mut download = download.expect("begins");
    let mut file = Vec::new();
    while let Some(chunk) = download.next().await.expect("no error") {
        file.extend_from_slice(&chunk);
    }
    fs::write(path, file).expect("written");
    SnapshotFile::read(path).expect("a complete file")
}

/// Restores a snapshot as a single-replica cluster, reusing replica `at`'s address so that callers
/// can find it.
async fn restore_cluster(
    snapshot: SnapshotFile,
    directory: PathBuf,
    cluster: &Cluster,
    at: u64,
    settle: Duration,
) -> (Node, AdminClient) {
    let address = cluster.address(at);
    let plan = RestoreOptions {
        replica_id: ReplicaId(1),
        advertise: address.to_string(),
        revision_bump: REVISION_BUMP,
        settle,
    };
    let from = snapshot.state.registry.applied().index;
    let founded = restore(snapshot, &directory, &plan).expect("restored");
    assert_eq!(founded.revision.0, from + REVISION_BUMP);
    let node = Node::start(config_at(address, &directory)).await;
    let node = node.expect("starts");
    node.ready().await.expect("serves");
    let replica = Replicas::parse(&address.to_string()).expect("valid");
    (node, AdminClient::new(replica))
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).expect("made");
    for entry in fs::read_dir(from).expect("readable") {
        let entry = entry.expect("readable");
        fs::copy(entry.path(), to.join(entry.file_name())).expect("copied");
    }
}

/// Sends a Raft request with the given cluster ID, and returns the status code if it's rejected.
async fn send_raft_message(address: &str, to_replica: u64, cluster_id: u64) -> Result<(), Code> {
    let mut peer = PeerClient::connect(format!("http://{address}"))
        .await
        .expect("connected");
    let request = RaftRequest {
        to_replica,
        cluster_id,
        ..RaftRequest::default()
    };
    let response = peer.raft(tokio_stream::iter([request])).await;
    response.map(|_| ()).map_err(|status| status.code())
}

#[cfg(feature = "full")]
#[tokio::test(flavor = "multi_thread")]
async fn clients_follow_a_cluster_restored_from_the_surviving_replica() {
    let files = TempDir::new().expect("a temporary directory");
    let mut cluster = Cluster::start(3).await;
    let _first = instance(&cluster.endpoints(), "catalog", "v1", "a").await;
    let _second = instance(&cluster.endpoints(), "catalog", "v2", "b").await;
    let caller = start_caller(&cluster.endpoints(), "catalog").await;
    let switched = switch(&cluster.operator(), "v2").await;
    confirmed(&cluster.operator(), switched).await;
    caller.wait_for_group("v2").await;
    let before = view(&cluster.operator()).await;
    let leases_before = leases(&cluster.operator()).await;

    // Destroy two of the three replicas, keeping a copy of one's data for later.
    let old = files.path().join("old");
    for id in [1, 2] {
        cluster.stop(id).await;
        if id == 1 {
            copy(&cluster.data_dir(1), &old);
        }
        cluster.destroy(id);
    }
    let survivor = cluster.operator_for(3);
    // Until the survivor notices the quorum loss, it could append a change to its log and report an
    // unknown outcome. That change might then take effect after the restore.
    eventually(
        "the survivor to notice that the quorum is lost",
        async || survivor.cluster_status().await.expect("a response"),
        |status| !status.has_quorum,
    )
    .await;
    let shifts = [ServiceShift::new(
        "catalog",
        ShiftTarget::SwitchTo("v1".to_owned()),
    )];
    let rejected = survivor.shift(&shifts, &ChangeOptions::default()).await;
    let rejected = rejected.expect_err("no quorum");
    assert!(matches!(rejected, Error::Unavailable { .. }), "{rejected}");
    let rejected = survivor.save_snapshot(false).await.expect_err("no quorum");
    assert!(matches!(rejected, Error::Unavailable { .. }), "{rejected}");

    // A live snapshot only covers applied entries, while the data directory has the whole log.
    let stale = save(&survivor, true, &files.path().join("stale")).await;
    assert_eq!(stale.header.source(), SnapshotFileSource::Replica);
    cluster.stop(3).await;
    let known = StoppedReplica::read(&cluster.data_dir(3)).expect("readable");
    assert!(known.last() >= stale.state.registry.applied());
    let state = encode_state(&known.state.membership, &known.state.registry);
    let path = files.path().join("survivor");
    fs::write(
        &path,
        format::encode(&known.header(Timestamp::UNIX_EPOCH), state).concat(),
    )
    .expect("written");
    let snapshot = SnapshotFile::read(&path).expect("a complete file");
    let old_cluster_id = snapshot.header.cluster_id;

    let (node, operator) = restore_cluster(
        snapshot,
        files.path().join("new"),
        &cluster,
        3,
        Duration::ZERO,
    )
    .await;
    let after = view(&operator).await;
    assert_eq!(after.route, before.route);
    assert_eq!(after.route_revision, before.route_revision);
    assert!(after.revision > REVISION_BUMP && after.revision > before.revision);
    confirmed(&operator, after.revision).await;

    // The caller follows the new cluster's changes without a restart.
    let switched = switch(&operator, "v1").await;
    confirmed(&operator, switched).await;
    caller.wait_for_group("v1").await;
    let rolled_back = rollback(&operator).await;
    confirmed(&operator, rolled_back).await;
    caller.wait_for_group("v2").await;
    assert_eq!(view(&operator).await.route, before.route);

    // Requests with an unrelated cluster ID are rejected.
    let for_other = DeregisterRequest {
        cluster_id: 0xfeed,
        ..DeregisterRequest::default()
    };
    let rejected = cluster.registration(3).deregister(for_other).await;
    assert_eq!(
        rejected.map_err(|error| error.code()).err(),
        Some(Code::Unavailable)
    );

    // Resurrect an old replica. The two clusters must reject each other's Raft messages.
    let listener = TcpListener::bind(cluster.address(1)).await.expect("free");
    let mut config = config_at(cluster.address(1), &old);
    config.members = (1..=3)
        .map(|id| (ReplicaId(id), cluster.address(id).to_string()))
        .collect();
    let ghost = Node::start_on(listener, config).await.expect("starts");
    let (there, here) = (
        cluster.address(3).to_string(),
        cluster.address(1).to_string(),
    );
    let rejected = send_raft_message(&there, 1, old_cluster_id).await;
    assert_eq!(rejected, Err(Code::InvalidArgument));
    let rejected = send_raft_message(&here, 1, 0xfeed).await;
    assert_eq!(rejected, Err(Code::InvalidArgument));
    let switched = switch(&operator, "v1").await;
    confirmed(&operator, switched).await;
    caller.wait_for_group("v1").await;
    let status = cluster.operator_for(1).cluster_status().await;
    let status = status.expect("a response");
    assert!(!status.has_quorum);
    let other = status.replicas.iter().find(|replica| replica.id == 3);
    let other = other.expect("an earlier member");
    assert!(!other.reachable && other.error.contains("belongs to cluster"));
    let status = operator.cluster_status().await.expect("a response");
    assert_eq!(status.replicas.len(), 1);
    let command = format!("`trimtab cluster remove 3 --endpoints {here}`");
    let named = async || has_alarm(&operator, &command).await;
    eventually("an alarm that names the old replica", named, |named| *named).await;

    // The instances still have the same leases.
    assert_eq!(leases(&operator).await, leases_before);
    let last = view(&operator).await;
    for id in ["a", "b"] {
        assert_eq!(status_of(&last, id), Some(InstanceStatus::Ready));
    }
    caller.stop_and_assert_no_failures().await;
    ghost.shutdown().await;
    node.shutdown().await;
}

#[cfg(feature = "full")]
#[tokio::test(flavor = "multi_thread")]
async fn restored_backup_lacks_later_changes_and_instances_register_again() {
    let files = TempDir::new().expect("a temporary directory");
    let mut cluster = Cluster::start(3).await;
    let operator = cluster.operator();
    let _first = instance(&cluster.endpoints(), "catalog", "v1", "a").await;
    let _second = instance(&cluster.endpoints(), "catalog", "v2", "b").await;
    let caller = start_caller(&cluster.endpoints(), "catalog").await;
    let backup = save(&operator, false, &files.path().join("backup")).await;
    assert_eq!(backup.header.source(), SnapshotFileSource::Quorum);
    let saved = view(&operator).await;

    // Make changes that the backup will be missing: a service, an instance and a switch.
    let _late = instance(&cluster.endpoints(), "late", "v1", "l").await;
    let late_caller = start_caller(&cluster.endpoints(), "late").await;
    late_caller.wait_for_group("v1").await;
    let _third = instance(&cluster.endpoints(), "catalog", "v2", "c").await;
    let lost = switch(&operator, "v2").await;
    confirmed(&operator, lost).await;
    caller.wait_for_group("v2").await;
    for id in 1..=3 {
        cluster.stop(id).await;
        cluster.destroy(id);
    }

    let (node, operator) = restore_cluster(
        backup,
        files.path().join("new"),
        &cluster,
        2,
        DEFAULT_SETTLE_TIME,
    )
    .await;
    // Instances missing from the backup re-register before any view is served, so no request fails.
    let after = view(&operator).await;
    assert_eq!(after.route, saved.route);
    assert_eq!(status_of(&after, "c"), Some(InstanceStatus::Ready));
    confirmed(&operator, after.revision).await;
    caller.wait_for_group("v1").await;
    late_caller.wait_for_group("v1").await;
    late_caller.stop_and_assert_no_failures().await;
    // Conditional changes must expect the restored route's revision, not the lost one's.
    let mut shift = ServiceShift::new("catalog", ShiftTarget::SwitchTo("v2".to_owned()));
    shift.expected_route_revision = Some(lost);
    let options = ChangeOptions::default();
    let rejected = operator.shift(&[shift.clone()], &options).await;
    assert!(rejected.is_err());
    shift.expected_route_revision = Some(saved.route_revision);
    let shifted = operator.shift(&[shift], &options).await.expect("shifted");
    confirmed(&operator, shifted.revision).await;
    caller.wait_for_group("v2").await;
    caller.stop_and_assert_no_failures().await;
    node.shutdown().await;
}

#[cfg(feature = "full")]
#[tokio::test(flavor = "multi_thread")]
async fn traffic_stays_on_the_live_release_after_restoring_an_old_backup() {
    let files = TempDir::new().expect("a temporary directory");
    let mut cluster = Cluster::start(1).await;
    let operator = cluster.operator();
    let old = instance(&cluster.endpoints(), "catalog", "v1", "a").await;
    let _rejected = instance(&cluster.endpoints(), "catalog", "v2", "b").await;
    let _new = instance(&cluster.endpoints(), "catalog", "v3", "c").await;
    let caller = start_caller(&cluster.endpoints(), "catalog").await;
    let weights = BTreeMap::from([("v1".to_owned(), 9_000), ("v2".to_owned(), 1_000)]);
    let canary = ServiceShift::new("catalog", ShiftTarget::Weights(weights.clone()));
    let canary = operator.shift(&[canary], &ChangeOptions::default()).await;
    canary.expect("shifted");
    let backup = save(&operator, false, &files.path().join("backup")).await;
    let switched = switch(&operator, "v3").await;
    confirmed(&operator, switched).await;
    caller.wait_for_group("v3").await;
    drop(old);
    cluster.stop(1).await;
    cluster.destroy(1);

    let before = caller.served_by("v2");
    let (node, operator) = restore_cluster(
        backup,
        files.path().join("new"),
        &cluster,
        1,
        DEFAULT_SETTLE_TIME,
    )
    .await;
    let restored = view(&operator).await;
    confirmed(&operator, restored.revision).await;
    caller.wait_for_group("v3").await;
    let status = operator.describe("catalog").await.expect("described");
    assert_eq!(status.route().weights_by_group(), weights);
    let alarm = status.alarms[0].to_string();
    assert!(alarm.ends_with("trimtab reroute catalog"), "{alarm}");
    // Traffic must also stay on v3 after the dead v1 instance's lease expires.
    eventually(
        "the old instance to be removed",
        async || view(&operator).await,
        |view| status_of(view, "a").is_none(),
    )
    .await;
    caller.wait_for_group("v3").await;
    assert_eq!(
        caller.served_by("v2"),
        before,
        "the rejected release must receive no traffic"
    );
    caller.stop_and_assert_no_failures().await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn any_replica_can_save_a_snapshot_during_writes() {
    let files = TempDir::new().expect("a temporary directory");
    let cluster = Cluster::start(3).await;
    let stop = Arc::new(AtomicBool::new(false));
    let cluster = Arc::new(cluster);
    let writer = {
        let (cluster, stop) = (Arc::clone(&cluster), Arc::clone(&stop));
        tokio::spawn(async move {
            let mut written = 0;
            while !stop.load(Ordering::Relaxed) {
                let id = format!("i{written}");
                cluster.register(1, "catalog", "v1", &id).await;
                written += 1;
            }
            written
        })
    };
    for id in 1..=3 {
        // Write through a different replica from the one that saves the snapshot.
        let through = id % 3 + 1;
        let mark = format!("mark-{id}");
        let response = cluster.register(through, "marked", "v1", &mark).await;
        let path = files.path().join(id.to_string());
        let saved = save(&cluster.operator_for(id), false, &path).await;
        assert_eq!(saved.header.saved_by, id);
        assert_eq!(saved.header.source(), SnapshotFileSource::Quorum);
        assert!(saved.state.registry.applied().index >= response.revision);
        assert_eq!(saved.state.membership.len(), 3);
        let marked = saved
            .state
            .registry
            .services()
            .find(|service| service.name().as_str() == "marked");
        let found = marked.is_some_and(|service| {
            service
                .instances()
                .any(|instance| instance.id().as_str() == mark)
        });
        assert!(found, "the file must contain the acknowledged instance");
    }
    stop.store(true, Ordering::Relaxed);
    let written = tokio::time::timeout(WAIT_TIMEOUT, writer).await;
    assert!(written.expect("ends").expect("no write failed") > 0);
}

#[cfg(feature = "full")]
#[tokio::test(flavor = "multi_thread")]
async fn callers_stay_with_their_cluster_while_it_is_reachable() {
    let files = TempDir::new().expect("a temporary directory");
    let mut cluster = Cluster::start(3).await;
    let _first = instance(&cluster.endpoints(), "catalog", "v1", "a").await;
    let _second = instance(&cluster.endpoints(), "catalog", "v2", "b").await;
    let backup = save(&cluster.operator(), false, &files.path().join("backup")).await;
    let caller = start_caller(&cluster.endpoints(), "catalog").await;
    for id in 1..=3 {
        cluster.stop(id).await;
    }
    let new = files.path().join("new");
    let (node, operator) = restore_cluster(backup, new.clone(), &cluster, 2, Duration::ZERO).await;
    let switched = switch(&operator, "v2").await;
    confirmed(&operator, switched).await;
    caller.wait_for_group("v2").await;

    // Two old replicas are started by mistake and form a quorum with an outdated route. Restarting
    // the new registry then makes callers try every endpoint.
    for id in [1, 3] {
        cluster.restart(id).await;
    }
    cluster.wait_until_all_ready().await;
    node.shutdown().await;
    let node = Node::start(config_at(cluster.address(2), &new)).await;
    let node = node.expect("starts again");
    node.ready().await.expect("serves");
    let before = caller.served_by("v1");
    confirmed(&operator, switched).await;
    caller.wait_for_group("v2").await;
    assert_eq!(
        caller.served_by("v1"),
        before,
        "no call may follow the old registry"
    );

    // Callers only return to the old registry once it's the only one left.
    node.shutdown().await;
    cluster.restart(2).await;
    caller.wait_for_group("v1").await;
    caller.stop_and_assert_no_failures().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_cluster_can_grow_and_survive_losing_its_first_replica() {
    let files = TempDir::new().expect("a temporary directory");
    let mut cluster = Cluster::start(1).await;
    cluster.register(1, "catalog", "v1", "a").await;
    cluster.register(1, "catalog", "v2", "b").await;
    switch(&cluster.operator(), "v2").await;
    let history = cluster.operator().history("catalog", None).await;
    let backup = save(&cluster.operator(), false, &files.path().join("backup")).await;
    cluster.stop(1).await;
    cluster.destroy(1);
    let plan = RestoreOptions {
        replica_id: ReplicaId(1),
        advertise: cluster.address(1).to_string(),
        revision_bump: REVISION_BUMP,
        settle: Duration::ZERO,
    };
    restore(backup, &cluster.data_dir(1), &plan).expect("restored");
    cluster.restart(1).await;
    cluster.wait_until_all_ready().await;

    for id in [2, 3] {
        cluster.reserve(id);
        cluster.join(id).await;
        let operator = cluster.operator();
        eventually(
            "the new replica to catch up and be promoted",
            async || operator.promote_replica(id, None).await.is_ok(),
            |promoted| *promoted,
        )
        .await;
    }
    cluster.stop(1).await;
    cluster.destroy(1);
    let rolled_back = rollback(&cluster.operator()).await;
    assert!(rolled_back > REVISION_BUMP);
    let kept = cluster.operator().history("catalog", None).await;
    let (kept, history) = (
        kept.expect("history").changes,
        history.expect("history").changes,
    );
    assert_eq!(kept[1..], history[..]);
    assert_eq!(kept[0].after, history[1].after);
}
