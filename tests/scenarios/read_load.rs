//! Many concurrent reads do not cause an election.

use futures_util::future::{join, join_all};
use trimtab_proto::v1::{Instance, ListServicesRequest, RegisterBatchRequest, RegisterRequest};
use trimtab_tests::cluster::Cluster;

const SERVICES: usize = 500;

/// The number of attempts. A busy machine can cause an election without the reads. When the Raft
/// thread served reads, almost every attempt had an election.
const ATTEMPTS: usize = 4;

/// Registers one instance in each of [`SERVICES`] services.
async fn register_in_all(cluster: &Cluster, id: u64, instance: &str) {
    let requests = (0..SERVICES).map(|number| RegisterRequest {
        service: format!("service-{number}"),
        instance: Some(Instance {
            id: instance.to_owned(),
            group: "v1".to_owned(),
            address: "127.0.0.1:1".to_owned(),
            ..Instance::default()
        }),
        ttl: Some(prost_types::Duration {
            seconds: 600,
            nanos: 0,
        }),
        ..RegisterRequest::default()
    });
    let request = RegisterBatchRequest {
        requests: requests.collect(),
    };
    let registered = cluster.registration(id).register_batch(request).await;
    registered.expect("registered");
}

#[tokio::test(flavor = "multi_thread")]
async fn hundreds_of_concurrent_lists_do_not_depose_the_leader() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    for instance in ["i1", "i2", "i3", "i4"] {
        register_in_all(&cluster, leader, instance).await;
    }
    let terms = async || -> Vec<u64> {
        let replicas = cluster.status(leader).await;
        replicas.iter().map(|replica| replica.term).collect()
    };
    let discovery = cluster.discovery(leader);
    for attempt in 1..=ATTEMPTS {
        let before = terms().await;
        let lists = join_all((0..200).map(|_| {
            let mut discovery = discovery.clone();
            async move {
                discovery
                    .list_services(ListServicesRequest::default())
                    .await
            }
        }));
        let write = cluster.register(leader, "catalog", "v1", "i1");
        let (lists, _) = join(lists, write).await;
        for list in lists {
            let list = list.expect("answered").into_inner();
            assert!(list.services.len() >= SERVICES);
        }
        if terms().await == before {
            return;
        }
        assert!(attempt < ATTEMPTS, "every attempt had an election");
    }
}
