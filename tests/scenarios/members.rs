//! Membership changes under load must not lose writes or send watchers an older revision.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use prost::Message as _;
use raft::eraftpb::{Message, MessageType};
use tokio::task::JoinHandle;
use tonic::transport::Endpoint;
use tonic::{Code, Status};
use trimtab_admin::AdminClient;
use trimtab_admin::watch::WatchEvent;
use trimtab_client::Error;
use trimtab_proto::internal::v1::peer_client::PeerClient;
use trimtab_proto::internal::v1::{IdentifyRequest, RaftRequest};
use trimtab_proto::v1::cluster_client::ClusterClient;
use trimtab_proto::v1::registration_client::RegistrationClient;
use trimtab_proto::v1::{
    AddReplicaRequest, Instance, PromoteReplicaRequest, RegisterRequest, RemoveReplicaRequest,
};
use trimtab_registry::replica::ReplicaId;
use trimtab_server::node::Node;
use trimtab_tests::cluster::{Cluster, address_of};
use trimtab_tests::eventually::eventually;
use trimtab_tests::harness::Harness;

/// How long the writer waits before trying the next replica. Long enough to cover an election.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

/// Continuously registers new instances. Registration is idempotent, so each one is retried on
/// successive replicas until it's acknowledged.
struct Writer {
    stop: Arc<AtomicBool>,
    count: Arc<AtomicUsize>,
    task: JoinHandle<Vec<String>>,
}

impl Writer {
    fn start(endpoints: String) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let count = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&count);
        let task = tokio::spawn(async move {
            let mut acknowledged = Vec::new();
            let mut endpoints = endpoints.split(',').cycle();
            let mut at = endpoints.next().expect("an endpoint").to_owned();
            while !stopped.load(Ordering::Relaxed) {
                let id = format!("i{}", acknowledged.len());
                while register(&at, &id).await.is_none() {
                    at = endpoints.next().expect("an endpoint").to_owned();
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                acknowledged.push(id);
                counted.store(acknowledged.len(), Ordering::Relaxed);
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            acknowledged
        });
        Self { stop, count, task }
    }

    /// Waits until more than 10 further registrations are acknowledged.
    async fn wait_for_progress(&self) {
        let before = self.count.load(Ordering::Relaxed);
        let now = async || self.count.load(Ordering::Relaxed);
        eventually("more writes", now, |now| *now > before + 10).await;
    }

    async fn stop(self) -> Vec<String> {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.expect("no panic")
    }
}

async fn register(at: &str, id: &str) -> Option<()> {
    let attempt = async {
        let channel = Endpoint::from_shared(format!("http://{at}")).ok()?;
        let mut client = RegistrationClient::new(channel.connect().await.ok()?);
        let request = RegisterRequest {
            service: "catalog".to_owned(),
            instance: Some(Instance {
                id: id.to_owned(),
                group: "v1".to_owned(),
                address: address_of(id),
                ..Instance::default()
            }),
            ttl: Some(prost_types::Duration {
                seconds: 600,
                nanos: 0,
            }),
            ..RegisterRequest::default()
        };
        client.register(request).await.ok().map(|_| ())
    };
    tokio::time::timeout(ATTEMPT_TIMEOUT, attempt)
        .await
        .ok()
        .flatten()
}

/// Watches a service and asserts that its revision and instance count never decrease.
struct Follower {
    stop: Arc<AtomicBool>,
    task: JoinHandle<(usize, u64)>,
}

impl Follower {
    fn start(operator: &AdminClient, name: &str) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let mut watch = operator.watch("catalog", name);
        let task = tokio::spawn(async move {
            let (mut instances, mut last) = (0, 0);
            while !stopped.load(Ordering::Relaxed) {
                let next = tokio::time::timeout(Duration::from_millis(200), watch.next());
                match next.await {
                    Ok(Ok(WatchEvent::View(view))) => {
                        assert!(view.revision >= last, "{} after {last}", view.revision);
                        assert!(view.instances.len() >= instances, "an instance is missing");
                        (instances, last) = (view.instances.len(), view.revision);
                    }
                    Ok(Ok(WatchEvent::Absent { .. })) => assert_eq!(last, 0, "service missing"),
                    // All replicas may be briefly unavailable.
                    Ok(Err(error)) => assert!(error.is_transient(), "{error}"),
                    Ok(Ok(_)) | Err(_) => {}
                }
            }
            (instances, last)
        });
        Self { stop, task }
    }

    async fn stop(self) -> (usize, u64) {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.expect("the watch never went back")
    }
}

/// Returns the instance IDs in a replica's local view.
async fn served(cluster: &Cluster, id: u64) -> BTreeSet<String> {
    let view = cluster.operator_for(id).resolve("catalog", false).await;
    let instances = view
        .map(|resolved| resolved.view.instances)
        .unwrap_or_default();
    instances.into_iter().map(|instance| instance.id).collect()
}

async fn all_serve(cluster: &Cluster, acknowledged: &[String]) {
    for id in cluster.running() {
        eventually(
            "all acknowledged instances",
            async || served(cluster, id).await,
            |served| acknowledged.iter().all(|id| served.contains(id)),
        )
        .await;
    }
}

async fn promote(operator: &AdminClient, id: u64, replacing: Option<u64>) {
    let promoted = operator.promote_replica(id, replacing).await;
    let promoted = promoted.expect("the replica is promoted");
    assert!(promoted.members().voters.contains(&id), "{promoted:?}");
}

/// The learner starts too far behind to be promoted, so the request has to wait for it to catch up.
#[tokio::test(flavor = "multi_thread")]
async fn learner_can_be_promoted_immediately_after_joining() {
    let mut cluster = Cluster::start(1).await;
    for batch in 0..24 {
        let batch = (0..50).map(|number| format!("i{}", batch * 50 + number));
        let registered = batch.map(|id| {
            let cluster = &cluster;
            async move { cluster.register(1, "catalog", "v1", &id).await }
        });
        join_all(registered).await;
    }
    let address = cluster.reserve(2).to_string();
    let starting = tokio::spawn(Node::start(cluster.join_config(2)));
    let operator = cluster.operator();
    eventually(
        "the new replica to join the cluster",
        async || operator.add_replica(&address).await.is_ok(),
        |is_taken_in| *is_taken_in,
    )
    .await;
    promote(&operator, 2, None).await;
    let node = starting.await.expect("no panic").expect("replica starts");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_can_be_added_replaced_and_removed_under_load() {
    let mut cluster = Harness::replicas(1)
        .flags(&["--snapshot-count=40"])
        .start()
        .await;
    for id in 2..=4 {
        cluster.reserve(id);
    }
    let operator = cluster.operator();
    let writer = Writer::start(cluster.endpoints());
    let follower = Follower::start(&operator, "follower");

    for id in [2, 3] {
        cluster.join(id).await;
        promote(&operator, id, None).await;
    }
    let again = operator
        .promote_replica(3, None)
        .await
        .expect("replica 3 is already a voter");
    assert_eq!(
        (again.changed, &*again.members().voters),
        (false, &[1, 2, 3][..])
    );

    // Lose replica 2 permanently, and replace it with replica 4 in a single change.
    cluster.stop(2).await;
    cluster.destroy(2);
    cluster.join(4).await;
    promote(&operator, 4, Some(2)).await;
    let status = operator.cluster_status().await.expect("a response");
    let ids: Vec<u64> = status.replicas.iter().map(|replica| replica.id).collect();
    assert_eq!(ids, [1, 3, 4]);

    // Removing the leader makes it transfer leadership and then exit.
    let leader = cluster.leader().await;
    let removed = operator
        .remove_replica(leader, false)
        .await
        .expect("removed");
    assert!(!removed.members().voters.contains(&leader), "{removed:?}");
    let reason = cluster.wait_for_exit(leader).await;
    assert!(reason.contains("was removed from the cluster"), "{reason}");
    let again = operator
        .remove_replica(leader, false)
        .await
        .expect("the replica is already removed");
    assert!(!again.changed);
    let last = cluster.leader().await;
    let other = cluster.running().into_iter().find(|id| *id != last);
    let other = other.expect("two running replicas");
    let removed = operator
        .remove_replica(other, false)
        .await
        .expect("removed");
    assert_eq!(removed.members().voters, [last]);
    let rejected = operator.remove_replica(last, true).await;
    assert!(matches!(rejected, Err(Error::Rejected(_))), "{rejected:?}");
    cluster.wait_for_exit(other).await;

    let acknowledged = writer.stop().await;
    assert!(acknowledged.len() > 20, "{}", acknowledged.len());
    all_serve(&cluster, &acknowledged).await;
    let (seen, _) = follower.stop().await;
    assert!(seen > 20, "{seen}");
}

#[tokio::test(flavor = "multi_thread")]
async fn learner_serves_clients_without_affecting_quorum() {
    let mut cluster = Cluster::start(1).await;
    cluster.reserve(2);
    cluster.join(2).await;
    let status = cluster.status(1).await;
    let learners: Vec<bool> = status.iter().map(|replica| replica.is_learner).collect();
    assert_eq!(learners, [false, true]);

    // The learner serves reads and watches, and forwards writes.
    let follower = Follower::start(&cluster.operator_for(2), "reader");
    cluster.register(2, "catalog", "v1", "a").await;
    assert!(served(&cluster, 2).await.contains("a"));
    let exact = cluster.operator_for(2).resolve("catalog", true).await;
    assert_eq!(exact.expect("there is a quorum").instances.len(), 1);

    // Losing the learner doesn't block writes, as losing one of two voters would.
    cluster.stop(2).await;
    cluster.register(1, "catalog", "v1", "b").await;
    cluster.restart(2).await;
    all_serve(&cluster, &["a".to_owned(), "b".to_owned()]).await;
    eventually(
        "the watch to continue",
        async || served(&cluster, 2).await.len(),
        |instances| *instances == 2,
    )
    .await;
    follower.stop().await;

    // A learner can't become the leader, so it reports quorum loss once the voter stops.
    let rejected = cluster.operator().transfer_leadership(Some(2)).await;
    assert!(matches!(rejected, Err(Error::Rejected(_))), "{rejected:?}");
    cluster.stop(1).await;
    let alone = eventually(
        "the learner to notice that there is no leader",
        async || cluster.operator_for(2).cluster_status().await,
        |status| status.as_ref().is_ok_and(|status| !status.has_quorum),
    )
    .await;
    assert_eq!(alone.expect("a response").leader_id, 0);
    assert_eq!(served(&cluster, 2).await.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_that_lost_its_disk_votes_again_after_remove_add_and_promote() {
    let mut cluster = Cluster::start(3).await;
    cluster.register(1, "catalog", "v1", "a").await;
    cluster.stop(2).await;
    cluster.destroy(2);

    let operator = cluster.operator();
    let lead = cluster.leader().await;
    let removed = operator.remove_replica(2, false).await.expect("removed");
    assert_eq!(removed.members().voters, [1, 3]);

    cluster.join(2).await;
    promote(&operator, 2, None).await;
    assert!(served(&cluster, 2).await.contains("a"));
    assert!([1, 3].contains(&lead));

    // With replica 3 down, a write needs the rebuilt replica's vote.
    cluster.stop(3).await;
    cluster.register(2, "catalog", "v1", "b").await;
    // The leader considers replica 3 reachable for a short time after its last message.
    let noticed = async || {
        let status = operator.cluster_status().await.unwrap_or_default();
        let replicas = status.replicas.iter();
        replicas
            .filter(|replica| replica.unresponsive_peers.contains(&3))
            .count()
    };
    eventually("both to miss replica 3", noticed, |count| *count == 2).await;
    let rejected = operator.remove_replica(1, false).await;
    let Err(Error::Rejected(words)) = rejected else {
        panic!("{rejected:?}");
    };
    assert!(words.message.contains("replica 3"), "{words}");
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_restart_of_all_replicas_loses_no_write() {
    let mut cluster = Harness::replicas(3)
        .flags(&["--snapshot-count=40"])
        .start()
        .await;
    let operator = cluster.operator();
    let writer = Writer::start(cluster.endpoints());
    let follower = Follower::start(&operator, "follower");
    for id in 1..=3 {
        cluster.stop(id).await;
        writer.wait_for_progress().await;
        cluster.restart(id).await;
        cluster.wait_until_all_ready().await;
        writer.wait_for_progress().await;
    }
    let leader = cluster.leader().await;
    let next = leader % 3 + 1;
    let led = operator.transfer_leadership(Some(next)).await;
    assert_eq!(led.expect("handed over").leader_id, next);
    let acknowledged = writer.stop().await;
    all_serve(&cluster, &acknowledged).await;
    let (seen, _) = follower.stop().await;
    assert!(
        seen > 0 && acknowledged.len() > 20,
        "{}",
        acknowledged.len()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_removed_while_offline_exits_on_startup() {
    let mut cluster = Cluster::start(3).await;
    let operator = cluster.operator();
    cluster.stop(3).await;
    let removed = operator.remove_replica(3, false).await.expect("removed");
    assert_eq!(removed.members().voters, [1, 2]);
    cluster.restart(3).await;
    let reason = cluster.wait_for_exit(3).await;
    assert!(reason.contains("was removed from the cluster"), "{reason}");
    // The removed replica must not have rejoined.
    cluster.register(1, "catalog", "v1", "a").await;
    assert_eq!(cluster.status(1).await.len(), 2);
}

/// Sends replica 1 a heartbeat with a higher term, authenticated as replica `from`.
async fn send_heartbeat(cluster: &Cluster, from: u64) -> Result<(), Status> {
    let mut peer = PeerClient::new(cluster.channel_as(1, &format!("replica/{from}")));
    let requested = IdentifyRequest {
        replica_id: from,
        disk_id: 99,
    };
    let receiver = peer.identify(requested).await?.into_inner();
    let message = Message {
        msg_type: MessageType::MsgHeartbeat as i32,
        from,
        to: 1,
        term: 1_000,
        commit: 1_000,
        ..Message::default()
    };
    let request = RaftRequest {
        to_replica: 1,
        to_disk: receiver.disk_id,
        cluster_id: receiver.cluster_id,
        from_replica: from,
        from_disk: 99,
        from_address: "127.0.0.1:9".to_owned(),
        messages: vec![message.encode_to_vec().into()],
    };
    let sent = peer.raft(tokio_stream::iter([request])).await;
    sent.map(|_| ())
}

#[tokio::test(flavor = "multi_thread")]
async fn raft_messages_from_non_members_are_rejected() {
    let mut cluster = Cluster::start_secure(3).await;
    let operator = cluster.operator();
    cluster.stop(3).await;
    operator.remove_replica(3, false).await.expect("removed");
    for from in [3, 9] {
        let rejected = send_heartbeat(&cluster, from).await.expect_err("refused");
        assert_eq!(rejected.code(), Code::InvalidArgument, "{rejected}");
    }
    assert!(
        cluster
            .status(1)
            .await
            .iter()
            .all(|replica| replica.term < 1_000)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_forms_a_quorum_with_a_member_added_while_it_was_down() {
    let mut cluster = Cluster::start(3).await;
    cluster.reserve(4);
    cluster.stop(3).await;
    cluster.join(4).await;
    promote(&cluster.operator_for(4), 4, Some(1)).await;
    cluster.wait_for_exit(1).await;
    cluster.register(4, "catalog", "v1", "a").await;
    // Replica 4 now needs a vote from replica 3, which still thinks its peers are 1 and 2.
    cluster.stop(2).await;
    let mut config = cluster.initial_member_config(3);
    config.members.remove(&ReplicaId(4));
    let node = Node::start(config).await.expect("replica starts");
    let has_it = |served: &BTreeSet<String>| served.contains("a");
    eventually(
        "replica 3 to follow the leader",
        async || served(&cluster, 3).await,
        has_it,
    )
    .await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn learner_returns_after_the_only_voter_was_replaced() {
    let mut cluster = Cluster::start(1).await;
    cluster.reserve(2);
    // Capture the config now, so that it doesn't mention replica 3.
    let config = cluster.join_config(2);
    cluster.join(2).await;
    cluster.stop(2).await;
    cluster.reserve(3);
    cluster.join(3).await;
    promote(&cluster.operator_for(3), 3, None).await;
    let removed = cluster.operator_for(3).remove_replica(1, false).await;
    removed.expect("removed");
    cluster.wait_for_exit(1).await;
    cluster.register(3, "catalog", "v1", "a").await;

    let node = Node::start(config).await.expect("replica starts");
    eventually(
        "the learner to follow the new leader",
        async || served(&cluster, 2).await,
        |served| served.contains("a"),
    )
    .await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn moved_replica_announces_its_address() {
    let mut cluster = Cluster::start(3).await;
    cluster.stop(2).await;
    let before = cluster.address(2);
    let now = cluster.reserve(2);
    assert_ne!(before, now);
    // Only the moved replica restarts, so the others have to learn its address from it.
    cluster.restart(2).await;
    cluster.wait_until_all_ready().await;
    cluster.register(1, "catalog", "v1", "a").await;
    all_serve(&cluster, &["a".to_owned()]).await;
    let leader = cluster.leader().await;
    let moved = eventually(
        "the leader to reach the replica at its new address",
        async || cluster.status(leader).await,
        |replicas| replicas.iter().all(|replica| replica.reachable),
    )
    .await;
    assert!(
        moved
            .iter()
            .any(|replica| replica.address == now.to_string())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn delayed_removal_is_rejected_after_a_newer_membership_change() {
    let mut cluster = Cluster::start(1).await;
    let started = cluster.register(1, "catalog", "v1", "a").await.revision;
    let delayed = RemoveReplicaRequest {
        id: 2,
        started_at_revision: Some(started),
        ..RemoveReplicaRequest::default()
    };
    cluster.reserve(2);
    cluster.join(2).await;

    let mut client = ClusterClient::new(cluster.channel(1));
    let result = client.remove_replica(delayed.clone()).await;
    let status = result.expect_err("the removal is older than the member");
    assert_eq!(status.code(), Code::Aborted, "{status}");

    let removed = cluster.operator_for(1).remove_replica(2, false).await;
    assert!(removed.expect("a new request succeeds").changed);

    // Retries stay idempotent once the member is gone.
    let retried = client.remove_replica(delayed).await;
    assert!(!retried.expect("nothing to undo").into_inner().changed);
}

#[tokio::test(flavor = "multi_thread")]
async fn delayed_promotion_is_rejected_after_a_removal() {
    let mut cluster = Cluster::start(1).await;
    let started = cluster.register(1, "catalog", "v1", "a").await.revision;
    cluster.reserve(2);
    cluster.join(2).await;
    let removed = cluster.operator_for(1).remove_replica(2, false).await;
    assert!(removed.expect("the removal succeeds").changed);

    let delayed = PromoteReplicaRequest {
        id: 2,
        started_at_revision: Some(started),
        ..PromoteReplicaRequest::default()
    };
    let mut client = ClusterClient::new(cluster.channel(1));
    let result = client.promote_replica(delayed).await;
    let status = result.expect_err("the promotion predates the removal");
    assert_eq!(status.code(), Code::Aborted, "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn delayed_addition_is_rejected_after_a_removal() {
    let mut cluster = Cluster::start(1).await;
    let started = cluster.register(1, "catalog", "v1", "a").await.revision;
    cluster.reserve(2);
    cluster.join(2).await;
    cluster.stop(2).await;
    cluster.destroy(2);
    let operator = cluster.operator_for(1);
    let removed = operator.remove_replica(2, false).await;
    assert!(removed.expect("the removal succeeds").changed);

    // With an empty disk, the replica is eligible to join again.
    let address = cluster.reserve(2).to_string();
    let starting = tokio::spawn(Node::start(cluster.join_config(2)));
    let delayed = AddReplicaRequest {
        address: address.clone(),
        started_at_revision: Some(started),
        ..AddReplicaRequest::default()
    };
    let mut client = ClusterClient::new(cluster.channel(1));
    eventually(
        "the leader to reach the replica and reject the addition",
        async || {
            let result = client.add_replica(delayed.clone()).await;
            result.expect_err("the addition predates the removal")
        },
        |status| status.code() == Code::Aborted,
    )
    .await;

    let added = operator.add_replica(&address).await;
    assert!(added.expect("a new request succeeds").changed);
    let node = starting.await.expect("no panic").expect("replica starts");
    node.shutdown().await;
}
