//! Watch streams: views, acks, reconnects and lagging replicas.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use trimtab_client::{Balancer, Client, Error, RequestError, RequestErrorKind};
use trimtab_proto::demo::v1::GetItemRequest;
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_proto::v1 as wire;
use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::until;
use trimtab_tests::instance::Instance;
use wire::GroupState::Active;
use wire::watch_request::Kind as RequestKind;

use crate::registry::{Registry, ready, view};

pub fn plain(revision: u64, instances: &[Instance]) -> wire::View {
    view(
        revision,
        &[("v1", 10_000)],
        &[("v1", Active)],
        ready(instances),
    )
}

pub async fn call(balancer: &Balancer) {
    let mut catalog = CatalogClient::new(balancer.clone());
    catalog
        .get_item(GetItemRequest { item_id: 1 })
        .await
        .unwrap();
}

/// Returns the kind of error if the client generated `status`.
pub fn error_kind(status: &tonic::Status) -> Option<RequestErrorKind> {
    let error = std::error::Error::source(status)?.downcast_ref();
    error.map(RequestError::kind)
}

#[tokio::test]
async fn each_view_is_acknowledged_once_it_is_used() {
    let registry = Registry::start();
    let v1 = Instance::start_group("v1", 1);
    registry.state.publish(plain(10, &v1));
    let client = Client::builder().name("web-1").caller_id("w1").zone("z1");
    let client = client.endpoints(&registry.endpoint()).build().unwrap();
    let balancer = client.service("catalog").connect().await.unwrap();
    until("the first ack", || registry.state.acks("catalog") == [10]).await;
    assert_eq!(balancer.revision(), 10);
    registry.state.publish(plain(11, &v1));
    until("the second ack", || {
        registry.state.acks("catalog") == [10, 11]
    })
    .await;
    assert_eq!(balancer.revision(), 11);

    let request_log = registry.state.request_log.lock().unwrap();
    let Some(RequestKind::Hello(hello)) = request_log.first() else {
        panic!("{request_log:?}");
    };
    assert_eq!(
        (&*hello.caller_id, &*hello.name, &*hello.zone),
        ("w1", "web-1", "z1")
    );
}

#[tokio::test]
async fn watch_resumes_at_another_replica_with_its_revision() {
    let mut first = Registry::start();
    let second = Registry::replica(&unused_address().to_string(), Arc::clone(&first.state));
    let v1 = Instance::start_group("v1", 1);
    first.state.publish(plain(10, &v1));
    let endpoints = format!("{},{}", first.endpoint(), second.endpoint());
    let client = Client::new(&endpoints).unwrap();
    let balancer = client.service("catalog").connect().await.unwrap();
    until("the first ack", || first.state.acks("catalog").len() == 1).await;

    let mut second = second;
    for round in 1..=2 {
        // Both replicas restart, so the client loses its stream in each round.
        first.restart();
        second.restart();
        until("an ack to the new replica", || {
            first.state.acks("catalog").len() > round
        })
        .await;
    }
    let subscribes = first.state.subscribes();
    assert_eq!(subscribes[0].known_revision, 0);
    assert!(
        subscribes[1..]
            .iter()
            .all(|s| s.known_revision == 10 && s.known_checksum != 0)
    );

    first.state.publish(plain(11, &v1));
    until("the next view", || balancer.revision() == 11).await;
}

#[tokio::test]
async fn corrupt_view_is_refetched_on_a_new_stream() {
    let registry = Registry::start();
    let v1 = Instance::start_group("v1", 1);
    registry.state.publish(plain(10, &v1));
    registry.state.corrupt_next.store(1, Ordering::SeqCst);
    let client = Client::new(&registry.endpoint()).unwrap();
    let balancer = client.service("catalog").connect().await.unwrap();
    assert_eq!(balancer.revision(), 10);
    assert_eq!(registry.state.subscribes().len(), 2);
    // The client must not unsubscribe, or the registry would stop waiting for its acks.
    let request_log = registry.state.request_log.lock().unwrap().clone();
    let dropped = |send: &RequestKind| matches!(send, RequestKind::Unsubscribe(_));
    assert!(!request_log.iter().any(dropped), "{request_log:?}");

    registry.state.corrupt_next.store(5, Ordering::SeqCst);
    registry.state.publish(plain(11, &v1));
    until("an undamaged view", || balancer.revision() == 11).await;
}

#[tokio::test]
async fn watch_leaves_a_replica_without_quorum() {
    let behind = Registry::start();
    let ahead = Registry::start();
    let v1 = Instance::start_group("v1", 1);
    behind.state.publish(plain(10, &v1));
    ahead.state.publish(plain(11, &v1));
    behind.partitioned.store(true, Ordering::SeqCst);
    let endpoints = format!("{},{}", behind.endpoint(), ahead.endpoint());
    for _ in 0..4 {
        let client = Client::new(&endpoints).unwrap();
        let balancer = client.service("catalog").connect().await.unwrap();
        assert_eq!(balancer.revision(), 11);
    }
    // If no replica has a quorum, the client uses a view that may be stale.
    ahead.partitioned.store(true, Ordering::SeqCst);
    let client = Client::new(&endpoints).unwrap();
    assert!(
        client
            .service("catalog")
            .connect()
            .await
            .unwrap()
            .revision()
            >= 10
    );
}

#[tokio::test]
async fn revision_never_decreases() {
    let registry = Registry::start();
    let v1 = Instance::start_group("v1", 2);
    registry.state.publish(plain(10, &v1));
    let client = Client::new(&registry.endpoint()).unwrap();
    let balancer = client.service("catalog").connect().await.unwrap();
    registry.state.publish(plain(9, &v1[..1]));
    registry.state.publish(plain(11, &v1));
    until("the newer view", || balancer.revision() == 11).await;
    until("its ack", || registry.state.acks("catalog").contains(&11)).await;
    assert!(!registry.state.acks("catalog").contains(&9));
}

#[tokio::test]
async fn removed_service_has_no_instances() {
    let registry = Registry::start();
    let mut v1 = Instance::start_group("v1", 1);
    registry.state.publish(plain(10, &v1));
    let client = Client::new(&registry.endpoint()).unwrap();
    let balancer = client.service("catalog").connect().await.unwrap();
    until("the ack", || registry.state.acks("catalog").contains(&10)).await;

    // A lagging replica that does not know the service yet.
    let lagging = Registry::start();
    lagging.state.remove("catalog", 3);
    let mut registry = registry;
    let endpoints = format!("{},{}", registry.endpoint(), lagging.endpoint());
    let roaming = Client::new(&endpoints).unwrap();
    let roaming_balancer = roaming.service("catalog").connect_lazy().unwrap();
    until("the first view", || roaming_balancer.revision() > 0).await;
    registry.state.publish(plain(11, &v1));
    registry.kill();
    if roaming_balancer.revision() >= 10 {
        until("a subscription at the lagging replica", || {
            lagging
                .state
                .subscribes()
                .iter()
                .any(|s| s.known_revision >= 10)
        })
        .await;
        call(&roaming_balancer).await;
    }

    registry.restart();
    registry.state.remove("catalog", 20);
    until("the removal of the service", || balancer.revision() >= 20).await;
    // Kill the instance too, since the client keeps using it for as long as it's connected.
    v1[0].kill();
    until("no groups", || balancer.explain().groups.is_empty()).await;
    let mut catalog = CatalogClient::new(balancer);
    let status = catalog.get_item(GetItemRequest { item_id: 1 }).await;
    let status = status.unwrap_err();
    assert_eq!(error_kind(&status), Some(RequestErrorKind::NoInstance));
    assert!(status.message().contains("0 known"), "{status}");
}

#[tokio::test]
async fn unknown_service_fails_connect_but_not_connect_lazy() {
    let registry = Registry::start();
    registry.state.remove("catalog", 7);
    let client = Client::new(&registry.endpoint()).unwrap();
    let error = client.service("catalog").connect().await.unwrap_err();
    assert!(
        matches!(&error, Error::NotFound(why) if why.message.contains("revision 7")),
        "{error}"
    );
    let service = client.service("catalog");
    let early = service.wait_for_ready(true).connect_lazy().unwrap();
    let v1 = Instance::start_group("v1", 1);
    registry.state.publish(plain(8, &v1));
    call(&early).await;
}

#[tokio::test]
async fn invalid_service_name_is_rejected_locally() {
    let registry = Registry::start();
    let client = Client::new(&registry.endpoint()).unwrap();
    for name in ["shop catalog", "", "-a", &"a".repeat(64)] {
        let error = client.service(name).connect().await.unwrap_err();
        assert!(matches!(error, Error::Invalid(_)), "{error}");
    }
    assert!(registry.state.subscribes().is_empty());
}

#[tokio::test]
async fn connect_timeout_error_includes_the_registry_address() {
    let mut registry = Registry::start();
    registry.kill();
    let client = Client::new(&registry.endpoint()).unwrap();
    let error = client.service("catalog").connect().await.unwrap_err();
    assert!(matches!(error, Error::DeadlineExceeded { .. }), "{error}");
    assert!(error.to_string().contains(&registry.endpoint()), "{error}");
    let later = client.service("catalog").wait_for_ready(true);
    let later = later.connect_lazy().unwrap();
    let v1 = Instance::start_group("v1", 1);
    registry.state.publish(plain(8, &v1));
    registry.restart();
    call(&later).await;
}

#[tokio::test]
async fn balancers_of_one_service_share_a_watch_until_the_last_is_dropped() {
    let registry = Registry::start();
    let v1 = Instance::start_group("v1", 1);
    registry.state.publish(plain(10, &v1));
    let client = Client::new(&registry.endpoint()).unwrap();
    let one = client.service("catalog").connect().await.unwrap();
    let two = client
        .service("catalog")
        .idempotent(true)
        .connect()
        .await
        .unwrap();
    call(&one).await;
    call(&two).await;
    assert_eq!(registry.state.subscribes().len(), 1);
    assert_eq!(registry.state.streams.load(Ordering::SeqCst), 1);

    drop(client);
    drop(one);
    registry.state.publish(plain(11, &v1));
    until("a view for the last balancer", || two.revision() == 11).await;
    drop(two);
    until("the end of the watch stream", || {
        registry.state.streams.load(Ordering::SeqCst) == 0
    })
    .await;
}
