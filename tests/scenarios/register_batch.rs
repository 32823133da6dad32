//! Batch registration, with a separate result for each instance.

use trimtab_proto::v1::register_batch_result::Result as Said;
use trimtab_proto::v1::registration_client::RegistrationClient;
use trimtab_proto::v1::{
    DeregisterRequest, Instance, KeepaliveRequest, LeaseRef, OtherInstance, RegisterBatchRequest,
    RegisterRequest,
};
use trimtab_tests::cluster::Cluster;

fn request(id: &str) -> RegisterRequest {
    RegisterRequest {
        service: "catalog".to_owned(),
        instance: Some(Instance {
            id: id.to_owned(),
            group: "v1".to_owned(),
            address: "127.0.0.1:4000".to_owned(),
            ..Instance::default()
        }),
        ttl: None,
        ..RegisterRequest::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn batch_registration_rejects_only_the_invalid_instances() {
    let cluster = Cluster::start(3).await;
    for replica in cluster.running() {
        let request = |id: &str| {
            let mut request = request(id);
            let instance = request.instance.get_or_insert_default();
            instance.address = format!("127.0.0.1:{}", 4_000 + replica);
            request
        };
        let mut requests: Vec<_> = (0..40)
            .map(|number| request(&format!("i{replica}-{number}")))
            .collect();
        requests[7] = request("NOT-A-NAME");
        let requested = RegisterBatchRequest { requests };
        let response = cluster
            .registration(replica)
            .register_batch(requested)
            .await;
        let results = response
            .expect("the batch is accepted")
            .into_inner()
            .results;
        assert_eq!(results.len(), 40);
        let mut last = 0;
        for (place, result) in results.into_iter().enumerate() {
            match result.result.expect("a result for each instance") {
                Said::Registered(registered) => {
                    assert!(
                        registered.lease > last,
                        "the leases must be in the order of the requests"
                    );
                    last = registered.lease;
                    assert!(registered.keepalive_interval.is_some());
                }
                Said::Rejected(refusal) => {
                    assert_eq!(place, 7, "{refusal:?}");
                    assert_eq!(refusal.code, tonic::Code::InvalidArgument as u32);
                    assert!(refusal.message.contains("NOT-A-NAME"), "{refusal:?}");
                }
            }
        }
    }
    for count in [0, 1_001] {
        let requests = vec![request("i"); count];
        let requested = RegisterBatchRequest { requests };
        let rejected = cluster.registration(1).register_batch(requested).await;
        let status = rejected.expect_err("none, or too many");
        assert_eq!(status.code(), tonic::Code::InvalidArgument);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn batch_above_1_mib_is_rejected() {
    let cluster = Cluster::start(1).await;
    // Each registration takes a little over 4 KiB.
    let batch = |count: u16| {
        let requests = (0..count).map(|number| {
            let mut request = request(&format!("i{number}"));
            let instance = request.instance.get_or_insert_default();
            instance.address = format!("127.0.0.1:{}", 4_000 + number);
            let pairs = (0..8).map(|key| (key.to_string(), "x".repeat(500)));
            instance.metadata = pairs.collect();
            request
        });
        RegisterBatchRequest {
            requests: requests.collect(),
        }
    };

    let accepted = cluster.registration(1).register_batch(batch(250)).await;
    accepted.expect("within the limit");

    let rejected = cluster.registration(1).register_batch(batch(260)).await;
    let status = rejected.expect_err("too large");
    assert_eq!(status.code(), tonic::Code::OutOfRange, "{status:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn batched_instances_have_independent_leases() {
    let cluster = Cluster::start(1).await;
    let mut alike = request("i0");
    let other = |number| OtherInstance {
        id: format!("i{number}"),
        address: format!("127.0.0.1:{}", 4_000 + number),
        status: 0,
    };
    alike.others = (1..100).map(other).collect();
    let mut registration = cluster.registration(1);
    let response = registration
        .register(alike)
        .await
        .expect("the registration is accepted");
    let lease = response.into_inner().lease;
    let operator = cluster.operator();
    let view = operator
        .resolve("catalog", false)
        .await
        .expect("the service is registered");
    assert_eq!(view.instances.len(), 100);
    let found = view.instances.iter().find(|instance| instance.id == "i7");
    assert_eq!(found.expect("registered").address, "127.0.0.1:4007");

    let named = |number| LeaseRef {
        service: "catalog".to_owned(),
        instance_id: format!("i{number}"),
        lease,
    };
    let leave = DeregisterRequest {
        lease: Some(named(7)),
        ..DeregisterRequest::default()
    };
    let left = registration.deregister(leave).await.expect("left");
    assert!(left.into_inner().revision > lease);
    let leases = (0..100).rev().map(named).collect();
    let renewed = registration.keepalive(tokio_stream::iter([KeepaliveRequest {
        leases,
        ..KeepaliveRequest::default()
    }]));
    let mut responses = renewed.await.expect("opened").into_inner();
    let response = responses
        .message()
        .await
        .expect("answered")
        .expect("a response");
    assert_eq!(response.lost, [named(7)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn batch_including_another_service_is_denied() {
    let cluster = Cluster::start_secure(1).await;
    let mut cart = RegistrationClient::new(cluster.channel_as(1, "service/cart"));
    let of_service = |service: &str| RegisterRequest {
        service: service.to_owned(),
        ..request(service)
    };
    let requests = vec![of_service("cart"), of_service("catalog")];
    let response = cart.register_batch(RegisterBatchRequest { requests }).await;
    let status = response.expect_err("catalog is refused");
    assert_eq!(status.code(), tonic::Code::PermissionDenied);
    let found = cluster.operator().resolve("cart", false).await;
    found.expect_err("nothing was registered");
}
