//! Many concurrent reads do not cause an election.

use futures_util::future::{join, join_all};
use tonic::{Code, Status};
use trimtab_proto::v1::{Instance, ListServicesRequest, RegisterBatchRequest, RegisterRequest};
use trimtab_tests::cluster::{Cluster, address_of};
use trimtab_tests::eventually::eventually;

const SERVICES: usize = 500;

/// The number of attempts. A busy machine can cause an election without the reads. When the Raft
/// thread served reads, almost every attempt had an election.
const ATTEMPTS: usize = 4;

/// One instance for each of the first `services` services.
fn batch(services: usize, instance: &str) -> RegisterBatchRequest {
    let requests = (0..services).map(|number| RegisterRequest {
        service: format!("service-{number}"),
        instance: Some(Instance {
            id: instance.to_owned(),
            group: "v1".to_owned(),
            address: address_of(&format!("{instance}-{number}")),
            ..Instance::default()
        }),
        ttl: Some(prost_types::Duration {
            seconds: 600,
            nanos: 0,
        }),
        ..RegisterRequest::default()
    });
    RegisterBatchRequest {
        requests: requests.collect(),
    }
}

/// Registers one instance in each service. Like each client, it sends the request again after
/// UNAVAILABLE or UNKNOWN, which are the responses during an election.
async fn register_in_all(cluster: &Cluster, id: u64, instance: &str) {
    let mut registration = cluster.registration(id);
    let registered = eventually(
        "a leader for the registrations",
        async || registration.register_batch(batch(SERVICES, instance)).await,
        |result| {
            let code = result.as_ref().err().map(Status::code);
            !matches!(code, Some(Code::Unavailable | Code::Unknown))
        },
    )
    .await;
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
    for attempt in 1..=ATTEMPTS {
        let before = terms().await;
        // After an election, the lists must go to the new leader.
        let leader = cluster.leader().await;
        let discovery = cluster.discovery(leader);
        let lists = join_all((0..200).map(|_| {
            let mut discovery = discovery.clone();
            async move {
                discovery
                    .list_services(ListServicesRequest::default())
                    .await
            }
        }));
        let mut registration = cluster.registration(leader);
        let write = registration.register_batch(batch(1, "i5"));
        let (lists, written) = join(lists, write).await;
        for list in lists {
            let list = list.expect("answered").into_inner();
            assert!(list.services.len() >= SERVICES);
        }
        if terms().await == before {
            written.expect("without an election, the write succeeds");
            return;
        }
        assert!(attempt < ATTEMPTS, "every attempt had an election");
    }
}
