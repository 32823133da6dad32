//! Keepalives and lease expiration.
//!
//! An instance that stops sending keepalives becomes suspect and is eventually removed. Keepalive
//! responses also tell instances when to shut down.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Streaming};
use trimtab_admin::change::{ChangeOptions, Teardown, TeardownTarget};
use trimtab_proto::v1::{
    DeregisterRequest, DescribeResponse, Instance, InstanceStatus, InstanceStatus as WireStatus,
    KeepaliveRequest, KeepaliveResponse, LeaseRef, RegisterRequest, SetStatusRequest,
};
use trimtab_tests::cluster::{Cluster, address_of};
use trimtab_tests::eventually::eventually;

/// A manually driven keepalive stream.
struct KeepaliveStream {
    requests: mpsc::Sender<KeepaliveRequest>,
    responses: Streaming<KeepaliveResponse>,
}

impl KeepaliveStream {
    async fn open(cluster: &Cluster, replica: u64) -> KeepaliveStream {
        let (requests, receiver) = mpsc::channel(4);
        let responses = cluster
            .registration(replica)
            .keepalive(ReceiverStream::new(receiver))
            .await
            .expect("a keepalive stream")
            .into_inner();
        KeepaliveStream {
            requests,
            responses,
        }
    }

    async fn renew(&mut self, leases: &[LeaseRef]) -> KeepaliveResponse {
        let request = KeepaliveRequest {
            leases: leases.to_vec(),
            ..KeepaliveRequest::default()
        };
        self.requests.send(request).await.expect("open");
        let response = self.next().await;
        assert!(!response.unsolicited, "{response:?}");
        response
    }

    async fn next(&mut self) -> KeepaliveResponse {
        self.responses
            .next()
            .await
            .expect("open")
            .expect("no error")
    }
}

fn lease_of(instance: &str, lease: u64) -> LeaseRef {
    LeaseRef {
        service: "catalog".to_owned(),
        instance_id: instance.to_owned(),
        lease,
    }
}

async fn register(cluster: &Cluster, instance: &str) -> LeaseRef {
    let response = cluster.register(1, "catalog", "v1", instance).await;
    lease_of(instance, response.lease)
}

async fn register_for(cluster: &Cluster, instance: &str, seconds: i64) -> LeaseRef {
    let request = RegisterRequest {
        service: "catalog".to_owned(),
        instance: Some(Instance {
            id: instance.to_owned(),
            group: "v1".to_owned(),
            address: address_of(instance),
            ..Instance::default()
        }),
        ttl: Some(prost_types::Duration { seconds, nanos: 0 }),
        ..RegisterRequest::default()
    };
    let response = cluster.registration(1).register(request).await;
    lease_of(instance, response.expect("registered").into_inner().lease)
}

fn status_of(status: &DescribeResponse, instance: &str) -> Option<InstanceStatus> {
    let mut instances = status.instances.iter();
    let detail = instances.find(|detail| detail.instance().id == instance);
    detail.map(|detail| detail.instance().status())
}

async fn until(
    cluster: &Cluster,
    instance: &str,
    expected: Option<InstanceStatus>,
) -> DescribeResponse {
    eventually(
        &format!("{instance} to be {expected:?}"),
        async || {
            let status = cluster.operator().describe("catalog").await;
            status.expect("described")
        },
        |status| status_of(status, instance) == expected,
    )
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn broken_keepalive_stream_marks_suspect_unless_another_replica_gets_keepalives() {
    let cluster = Cluster::start(3).await;
    let moved = register(&cluster, "moved").await;
    let dead = register(&cluster, "dead").await;

    // Use every replica, so that at least one is a follower.
    for (from, to) in [(1, 2), (2, 3), (3, 1)] {
        let mut old = KeepaliveStream::open(&cluster, from).await;
        old.renew(&[moved.clone(), dead.clone()]).await;
        let mut new = KeepaliveStream::open(&cluster, to).await;
        new.renew(std::slice::from_ref(&moved)).await;
        drop(old);
        // Both leases were on the broken stream, so by the time one is suspect the leader has
        // evaluated the other too. Their 10-minute TTL rules out expiration.
        let status = until(&cluster, "dead", Some(InstanceStatus::Suspect)).await;
        assert_eq!(status_of(&status, "moved"), Some(InstanceStatus::Ready));
        assert_eq!(
            status.group("v1").map(|group| (group.ready, group.suspect)),
            Some((1, 1))
        );

        // A keepalive makes a suspect instance ready again.
        let mut back = KeepaliveStream::open(&cluster, to).await;
        back.renew(std::slice::from_ref(&dead)).await;
        until(&cluster, "dead", Some(InstanceStatus::Ready)).await;
    }
}

/// An agent that manages thousands of instances might not batch their keepalives.
#[tokio::test(flavor = "multi_thread")]
async fn follower_handles_unbatched_keepalives_quickly_and_in_order() {
    const KEEPALIVES: u64 = 5_000;
    let cluster = Cluster::start(3).await;
    let lease = register(&cluster, "a").await;
    let leader = cluster.leader().await;
    let follower = cluster.running().into_iter().find(|id| *id != leader);
    // Every fifth keepalive is for an unknown lease, which its response must report as lost.
    let unknown = |number: u64| lease_of("a", lease.lease + number);
    let requests: Vec<KeepaliveRequest> = (0..KEEPALIVES)
        .map(|number| match number % 5 {
            0 => unknown(number + 1),
            _ => lease.clone(),
        })
        .map(|lease| KeepaliveRequest {
            leases: vec![lease],
            ..KeepaliveRequest::default()
        })
        .collect();
    let requests = tokio_stream::iter(requests).chain(tokio_stream::pending());
    let mut client = cluster.registration(follower.expect("three replicas"));
    let responses = client
        .keepalive(requests)
        .await
        .expect("a keepalive stream");
    let mut responses = responses.into_inner();
    let answered = async {
        for number in 0..KEEPALIVES {
            let response = responses.next().await.expect("open").expect("no error");
            let expected = match number % 5 {
                0 => vec![unknown(number + 1)],
                _ => Vec::new(),
            };
            assert_eq!(response.lost, expected, "answer {number}");
        }
    };
    // Forwarding keepalives to the leader one at a time would take at least 100 s.
    let answered = tokio::time::timeout(Duration::from_secs(20), answered).await;
    answered.expect("all are answered soon");
}

#[tokio::test(flavor = "multi_thread")]
async fn unrenewed_lease_becomes_suspect_then_expires_and_is_reported_lost() {
    let cluster = Cluster::start(1).await;
    let alive = register(&cluster, "alive").await;
    let short = register_for(&cluster, "short", 3).await;
    let mut stream = KeepaliveStream::open(&cluster, 1).await;
    let response = stream.renew(&[alive.clone(), short.clone()]).await;
    assert_eq!(response.lost, []);

    until(&cluster, "short", Some(InstanceStatus::Suspect)).await;
    let status = until(&cluster, "short", None).await;
    assert_eq!(status_of(&status, "alive"), Some(InstanceStatus::Ready));

    let response = stream.renew(&[alive, short.clone()]).await;
    assert_eq!(response.lost, vec![short.clone()]);
    let late = SetStatusRequest {
        lease: Some(short.clone()),
        status: WireStatus::Ready.into(),
        ..SetStatusRequest::default()
    };
    let rejected = cluster
        .registration(1)
        .set_status(late)
        .await
        .expect_err("the lease has ended");
    assert_eq!(rejected.code(), Code::NotFound);
    let leave = DeregisterRequest {
        lease: Some(short),
        ..DeregisterRequest::default()
    };
    cluster
        .registration(1)
        .deregister(leave)
        .await
        .expect("a repeated deregistration succeeds");
}

#[tokio::test(flavor = "multi_thread")]
async fn election_removes_no_instance() {
    let mut cluster = Cluster::start(3).await;
    let leases = [
        register_for(&cluster, "a", 5).await,
        register_for(&cluster, "b", 5).await,
    ];
    let leader = cluster.leader().await;
    let other = cluster
        .running()
        .into_iter()
        .find(|id| *id != leader)
        .expect("three replicas");
    let mut stream = KeepaliveStream::open(&cluster, other).await;
    stream.renew(&leases).await;
    cluster.stop(leader).await;
    // Send keepalives at the required interval during the election. No lease may be lost.
    let mut ticks = tokio::time::interval(Duration::from_millis(500));
    for _ in 0..12 {
        ticks.tick().await;
        let response = stream.renew(&leases).await;
        assert_eq!((response.lost, response.retire), (vec![], vec![]));
    }
    let status = cluster
        .operator()
        .describe("catalog")
        .await
        .expect("described");
    assert_eq!(status.instances.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn teardown_reaches_instances_at_every_replica() {
    let cluster = Cluster::start(3).await;
    register(&cluster, "stays").await;
    let mut leaving = Vec::new();
    for replica in cluster.running() {
        let instance = format!("old-{replica}");
        let response = cluster.register(1, "catalog", "v0", &instance).await;
        let lease = lease_of(&instance, response.lease);
        let mut stream = KeepaliveStream::open(&cluster, replica).await;
        stream.renew(std::slice::from_ref(&lease)).await;
        leaving.push((lease, stream));
    }
    let teardown = Teardown::new("catalog", TeardownTarget::Group("v0".to_owned()));
    let operator = cluster.operator();
    operator
        .teardown(&teardown, &ChangeOptions::default())
        .await
        .expect("torn down");
    for (lease, stream) in &mut leaving {
        let notice = stream.next().await;
        assert_eq!(notice.retire, vec![lease.clone()]);
        assert!(notice.unsolicited);
        let leave = DeregisterRequest {
            lease: Some(lease.clone()),
            ..DeregisterRequest::default()
        };
        cluster
            .registration(1)
            .deregister(leave)
            .await
            .expect("left");
    }
    let status = until(&cluster, "old-1", None).await;
    assert!(
        status.group("v0").is_none(),
        "the group must be removed with its last instance"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_replica_marks_no_instance_suspect() {
    let mut cluster = Cluster::start(3).await;
    let lease = register(&cluster, "a").await;
    let leader = cluster.leader().await;
    let mut stream = KeepaliveStream::open(&cluster, leader).await;
    stream.renew(std::slice::from_ref(&lease)).await;
    cluster.stop(leader).await;
    assert!(stream.next().await.going_away);
    drop(stream);
    // Break another instance's stream to prove that the new leader is checking leases.
    let other = cluster.running()[0];
    let broken = cluster.register(other, "catalog", "v1", "broken").await;
    let mut short = KeepaliveStream::open(&cluster, other).await;
    short.renew(&[lease_of("broken", broken.lease)]).await;
    drop(short);
    let status = until(&cluster, "broken", Some(InstanceStatus::Suspect)).await;
    assert_eq!(status_of(&status, "a"), Some(InstanceStatus::Ready));
}

#[tokio::test(flavor = "multi_thread")]
async fn keepalive_fails_without_a_leader() {
    let mut cluster = Cluster::start(3).await;
    let lease = register(&cluster, "a").await;
    let mut stream = KeepaliveStream::open(&cluster, 3).await;
    stream.renew(std::slice::from_ref(&lease)).await;
    for id in 1..=2 {
        cluster.stop(id).await;
    }
    let request = KeepaliveRequest {
        leases: vec![lease.clone()],
        ..KeepaliveRequest::default()
    };
    // If the last replica is the leader, keepalives succeed until it notices the quorum loss.
    let rejected = loop {
        stream.requests.send(request.clone()).await.expect("open");
        match stream.responses.next().await.expect("a response") {
            Ok(_) => {}
            Err(status) => break status,
        }
    };
    assert_eq!(rejected.code(), Code::Unavailable);
    assert!(rejected.message().contains("another"), "{rejected:?}");
    // The instance must be ready once quorum is restored.
    for id in 1..=2 {
        cluster.restart(id).await;
    }
    cluster.wait_until_all_ready().await;
    let mut other = KeepaliveStream::open(&cluster, 1).await;
    other.renew(std::slice::from_ref(&lease)).await;
    let status = until(&cluster, "a", Some(InstanceStatus::Ready)).await;
    assert_eq!(status.instances.len(), 1);
}

/// A newer leader may have granted the lease without this one's knowledge.
#[tokio::test(flavor = "multi_thread")]
async fn leader_without_quorum_reports_no_lease_as_lost() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let unknown = [lease_of("a", 7)];
    let mut stream = KeepaliveStream::open(&cluster, leader).await;
    assert_eq!(stream.renew(&unknown).await.lost, unknown);

    for id in (1..=3).filter(|id| *id != leader) {
        cluster.stop(id).await;
    }
    let request = KeepaliveRequest {
        leases: unknown.into(),
        ..KeepaliveRequest::default()
    };
    stream.requests.send(request).await.expect("open");
    let response = stream.responses.next().await.expect("a response");
    assert_eq!(response.expect_err("refused").code(), Code::Unavailable);
}
