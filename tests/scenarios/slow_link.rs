//! Slow transfers must not time out as long as they're making progress.

use std::time::Duration;

use tokio::time::timeout;
use trimtab_admin::AdminClient;
use trimtab_client::Client;
use trimtab_client::registry::Replicas;
use trimtab_proto::v1::{Instance, RegisterRequest};
use trimtab_registry::replica::ReplicaId;
use trimtab_server::node::Node;
use trimtab_tests::cluster::{Cluster, address_of};
use trimtab_tests::eventually::{WAIT_TIMEOUT, eventually};
use trimtab_tests::harness::Harness;
use trimtab_tests::proxy::{Proxy, Throttle};

/// Starts a registry whose `catalog` service holds about `megabytes` MB of metadata.
async fn registry(megabytes: u32) -> Cluster {
    let cluster = Harness::replicas(1)
        .flags(&["--snapshot-count=1"])
        .start()
        .await;
    for batch in 0..megabytes {
        let instances = (0..250).map(|number| {
            let id = format!("{batch}-{number}");
            let metadata = (0..8).map(|key| (key.to_string(), format!("{key}{id:>499}")));
            RegisterRequest {
                service: "catalog".to_owned(),
                instance: Some(Instance {
                    group: "v1".to_owned(),
                    address: address_of(&id),
                    metadata: metadata.collect(),
                    id,
                    ..Instance::default()
                }),
                ttl: Duration::from_secs(600).try_into().ok(),
                ..RegisterRequest::default()
            }
        });
        cluster.register_all(1, instances.collect()).await;
    }
    cluster
}

/// Starts a proxy that takes 25 seconds to transfer a megabyte.
fn slow_link(target: &str) -> Proxy {
    let throttle = Throttle {
        bytes_per_second: Some(40_000),
        ..Throttle::default()
    };
    Proxy::start_throttled(&[target], throttle)
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_that_takes_more_than_a_minute_reaches_a_new_replica() {
    let mut cluster = registry(3).await;
    let link = slow_link(&cluster.reserve(2).to_string());
    let mut config = cluster.join_config(2);
    config.members.insert(ReplicaId(2), link.address());
    let starting = tokio::spawn(Node::start(config));
    let operator = cluster.operator();
    let add = async || operator.add_replica(&link.address()).await;
    eventually("a new member", add, Result::is_ok)
        .await
        .expect("added");
    let node = starting.await.expect("no panic").expect("it starts");
    let ready = timeout(2 * WAIT_TIMEOUT, node.ready()).await;
    assert_eq!(ready, Ok(Ok(())));
    assert_eq!(cluster.status(2).await[1].instances, 750);
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_can_outlast_the_request_timeout() {
    let cluster = registry(1).await;
    let link = slow_link(&cluster.endpoints());
    let operator = AdminClient::new(Replicas::parse(&link.address()).expect("valid"));
    let operator = operator.with_timeout(Duration::from_secs(10));
    let mut download = operator.save_snapshot(false).await.expect("begun");
    let mut bytes = 0;
    while let Some(chunk) = download.next().await.expect("a chunk") {
        bytes += chunk.len();
    }
    assert!(bytes > 1_000_000, "{bytes}");
}

#[tokio::test(flavor = "multi_thread")]
async fn large_view_reaches_a_caller() {
    let cluster = registry(1).await;
    let link = slow_link(&cluster.endpoints());
    let client = Client::new(&link.address()).expect("valid");

    // Connect lazily, because `connect` would time out before the view arrives.
    let balancer = client.service("catalog").connect_lazy().expect("valid");
    eventually(
        "the first view",
        async || balancer.revision(),
        |revision| *revision > 0,
    )
    .await;
}
