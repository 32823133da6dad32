//! Mass-expiry protection keeps a partitioned zone's instances registered as suspect, and every
//! replica reports why until they recover.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use trimtab_proto::v1::{
    DescribeResponse, Instance, InstanceStatus, KeepaliveRequest, KeepaliveResponse, LeaseRef,
    MassExpiry, RegisterRequest,
};
use trimtab_tests::alarms;
use trimtab_tests::cluster::{Cluster, address_of};
use trimtab_tests::eventually::eventually;

/// Kept short because the test waits for leases to expire.
const TTL_SECONDS: i64 = 3;

async fn register(cluster: &Cluster, zone: &str, count: u64) -> Vec<LeaseRef> {
    let mut leases = Vec::new();
    for number in 0..count {
        let id = format!("{zone}{number}");
        let request = RegisterRequest {
            service: "catalog".to_owned(),
            instance: Some(Instance {
                id: id.clone(),
                group: "v1".to_owned(),
                address: address_of(&id),
                zone: zone.to_owned(),
                ..Instance::default()
            }),
            ttl: Some(prost_types::Duration {
                seconds: TTL_SECONDS,
                nanos: 0,
            }),
            ..RegisterRequest::default()
        };
        let response = cluster.registration(1).register(request).await;
        leases.push(LeaseRef {
            service: "catalog".to_owned(),
            instance_id: id,
            lease: response.expect("registered").into_inner().lease,
        });
    }
    leases
}

/// Sends keepalives through one replica in the background until dropped.
struct KeepaliveTask(tokio::task::JoinHandle<()>);

impl KeepaliveTask {
    async fn start(cluster: &Cluster, replica: u64, leases: &[LeaseRef]) -> KeepaliveTask {
        let (requests, receiver) = mpsc::channel(4);
        let mut responses: Streaming<KeepaliveResponse> = cluster
            .registration(replica)
            .keepalive(ReceiverStream::new(receiver))
            .await
            .expect("a keepalive stream")
            .into_inner();
        let request = KeepaliveRequest {
            leases: leases.to_vec(),
            ..KeepaliveRequest::default()
        };
        let mut renew = async move || {
            requests.send(request.clone()).await.expect("open");
            let response = responses.next().await.expect("open").expect("no error");
            assert_eq!(response.lost, Vec::new());
        };
        renew().await;
        KeepaliveTask(tokio::spawn(async move {
            loop {
                tokio::time::sleep(Duration::from_millis(500)).await;
                renew().await;
            }
        }))
    }
}

impl Drop for KeepaliveTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

fn ready(status: &DescribeResponse) -> usize {
    let instances = status.instances.iter();
    instances
        .filter(|detail| detail.instance().status() == InstanceStatus::Ready)
        .count()
}

async fn status_at(cluster: &Cluster, replica: u64) -> DescribeResponse {
    let status = cluster.operator_for(replica).describe("catalog").await;
    status.expect("described")
}

fn check(mass_expiries: &[MassExpiry], via: u64) {
    let mass_expiry = match mass_expiries {
        [mass_expiry] => mass_expiry,
        other => panic!("{other:?}"),
    };
    assert_eq!(mass_expiry.zone, "a");
    assert_eq!(mass_expiry.via_replica, via);
    assert_eq!(
        (mass_expiry.delayed, mass_expiry.suspect, mass_expiry.leases),
        (4, 4, 4)
    );
    assert!(
        mass_expiry.ends_in().expect("set") <= Duration::from_secs(60)
            && mass_expiry.age().expect("set") < Duration::from_secs(30)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn zone_wide_expiry_is_delayed_and_reported_by_every_replica() {
    let cluster = Cluster::start(3).await;
    let lost = register(&cluster, "a", 4).await;
    let others = register(&cluster, "b", 8).await;
    let leader = cluster.leader().await;
    let follower = leader % 3 + 1;
    let _renewing = KeepaliveTask::start(&cluster, leader, &others).await;
    drop(KeepaliveTask::start(&cluster, follower, &lost).await);

    for replica in cluster.running() {
        let status = eventually(
            "the removal to be delayed",
            async || status_at(&cluster, replica).await,
            |status| {
                status
                    .mass_expiries
                    .iter()
                    .any(|mass_expiry| mass_expiry.delayed == 4)
            },
        )
        .await;
        assert_eq!((status.instances.len(), ready(&status)), (12, 8));
        check(&status.mass_expiries, follower);
        let message = alarms::text(&status.alarms);
        assert!(message.contains("4 of 4 instances in zone a"), "{message}");

        let operator = cluster.operator_for(replica);
        let all = operator.cluster_status().await.expect("status");
        let message = alarms::text(&all.alarms);
        assert!(message.contains("service catalog: 4 of 4"), "{message}");
        for reported in &all.replicas {
            assert_eq!((reported.leases, reported.suspect), (12, 4), "{reported:?}");
            let expected = usize::from(reported.id == leader);
            assert_eq!(reported.mass_expiries.len(), expected, "{reported:?}");
        }
    }

    let _back = KeepaliveTask::start(&cluster, follower, &lost).await;
    let status = eventually(
        "all to be READY",
        async || status_at(&cluster, follower).await,
        |status| ready(status) == 12 && status.mass_expiries.is_empty(),
    )
    .await;
    assert_eq!(status.instances.len(), 12);
}
