//! Request routing, failures and retries.

use std::collections::BTreeMap;
use std::time::Duration;

use tonic::{Code, Request};
use trimtab_client::explain::Verdict;
use trimtab_client::{
    Balancer, Client, EndpointPicker, Idempotent, PickedEndpoint, RequestErrorKind,
};
use trimtab_proto::demo::v1::GetItemRequest;
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_proto::v1 as wire;
use trimtab_tests::eventually::until;
use trimtab_tests::instance::{Behavior, Instance, requests};
use trimtab_tests::traffic::{Catalog, get};
use wire::GroupState::{Active, Standby};
use wire::InstanceStatus::{Draining, Ready};

use crate::registry::{Registry, ready, view, wire_instance};
use crate::watching::error_kind;

/// Sends requests sequentially and returns the number of responses from each group.
async fn count(catalog: &Catalog, requests: u64) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    for item_id in 0..requests {
        *counts
            .entry(get(catalog, item_id).await.unwrap().group)
            .or_default() += 1;
    }
    counts
}

fn counted<const N: usize>(counts: [(&str, u64); N]) -> BTreeMap<String, u64> {
    counts
        .into_iter()
        .map(|(group, count)| (group.to_owned(), count))
        .collect()
}

async fn wait_for_revision(balancer: &Balancer, revision: u64) {
    until("the view to take effect", || {
        balancer.revision() >= revision
    })
    .await;
}

#[tokio::test]
async fn first_requests_wait_for_the_active_group_to_connect() {
    for _ in 0..20 {
        let registry = Registry::start();
        let v1 = Instance::start_group("v1", 1);
        let v2 = Instance::start_group("v2", 3);
        let groups = [("v1", Active), ("v2", Standby)];
        let all = ready(v1.iter().chain(&v2));
        registry
            .state
            .publish(view(10, &[("v1", 10_000)], &groups, all));
        let client = Client::new(&registry.endpoint()).unwrap();
        let catalog = CatalogClient::new(client.service("catalog").connect().await.unwrap());
        assert_eq!(count(&catalog, 5).await, counted([("v1", 5)]));
    }
}

#[tokio::test]
async fn interrupted_request_fails_unless_it_is_idempotent() {
    let registry = Registry::start();
    let mut v1 = Instance::start_group("v1", 2);
    v1[0].set_behavior(Behavior::Hangs);
    let only = ready(v1.iter().take(1));
    registry
        .state
        .publish(view(10, &[("v1", 10_000)], &[("v1", Active)], only));
    let client = Client::new(&registry.endpoint()).unwrap();
    let balancer = client.service("catalog").connect().await.unwrap();
    let catalog = CatalogClient::new(balancer.clone());

    let broken = tokio::spawn({
        let catalog = catalog.clone();
        async move { get(&catalog, 1).await }
    });
    let mut idempotent = Request::new(GetItemRequest { item_id: 2 });
    idempotent.extensions_mut().insert(Idempotent);
    let retried = tokio::spawn({
        let mut catalog = catalog.clone();
        async move { catalog.get_item(idempotent).await }
    });
    until("two calls in flight", || v1[0].in_flight() == 2).await;
    let both = ready(&v1);
    registry
        .state
        .publish(view(11, &[("v1", 10_000)], &[("v1", Active)], both));
    wait_for_revision(&balancer, 11).await;
    v1[0].kill();

    let status = broken.await.unwrap().unwrap_err();
    assert_eq!(status.code(), Code::Unavailable);
    assert_eq!(
        error_kind(&status),
        Some(RequestErrorKind::Transport),
        "{status}"
    );
    let response = retried.await.unwrap().unwrap().into_inner();
    assert_eq!(response.instance_id, "v1-1");
}

#[tokio::test]
async fn only_idempotent_requests_are_retried_after_unavailable() {
    let registry = Registry::start();
    let v1 = Instance::start_group("v1", 2);
    v1[0].set_behavior(Behavior::Fails(Code::Unavailable));
    registry
        .state
        .publish(view(10, &[("v1", 10_000)], &[("v1", Active)], ready(&v1)));
    let client = Client::new(&registry.endpoint()).unwrap();
    let balancer = client
        .service("catalog")
        .idempotent(true)
        .connect()
        .await
        .unwrap();
    until("both instances to be pickable", || {
        let instances = &balancer.explain().groups[0].instances;
        instances
            .iter()
            .all(|instance| instance.verdict == Verdict::Active)
    })
    .await;
    let safe = CatalogClient::new(balancer);
    assert_eq!(count(&safe, 50).await, counted([("v1", 50)]));
    // Use a new client, since the first may have ejected the failing instance.
    let client = Client::new(&registry.endpoint()).unwrap();
    let unsafe_requests = CatalogClient::new(client.service("catalog").connect().await.unwrap());
    let mut refused = 0;
    for item_id in 0..50 {
        refused += u32::from(get(&unsafe_requests, item_id).await.is_err());
    }
    assert!(
        refused > 0,
        "non-idempotent requests should return the instance's error"
    );
}

#[tokio::test]
async fn traffic_fails_over_from_a_dead_group_until_it_recovers() {
    let registry = Registry::start();
    let v1 = Instance::start_group("v1", 2);
    let mut v2 = Instance::start_group("v2", 1);
    let all = ready(v1.iter().chain(&v2));
    let groups = [("v1", Active), ("v2", Active)];
    registry
        .state
        .publish(view(10, &[("v1", 5_000), ("v2", 5_000)], &groups, all));
    let client = Client::new(&registry.endpoint()).unwrap();
    let catalog = CatalogClient::new(
        client
            .service("catalog")
            .idempotent(true)
            .connect()
            .await
            .unwrap(),
    );
    let counts = count(&catalog, 100).await;
    assert!((48..=52).contains(&counts["v1"]), "{counts:?}");

    let address = v2[0].address();
    v2[0].kill();
    // The first few requests may hit the broken connection and be retried elsewhere.
    count(&catalog, 10).await;
    assert_eq!(count(&catalog, 100).await, counted([("v1", 100)]));

    v2[0] = Instance::start_at(&address, "v2", "v2-0");
    let mut tries = 0_u64;
    while v2[0].requests() == 0 {
        tries += 1;
        get(&catalog, tries).await.unwrap();
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let before = requests(&v1);
    count(&catalog, 100).await;
    assert!((requests(&v1) - before).abs_diff(50) <= 2);
}

#[tokio::test]
async fn draining_instance_only_completes_in_flight_requests() {
    let registry = Registry::start();
    let v1 = Instance::start_group("v1", 2);
    registry
        .state
        .publish(view(10, &[("v1", 10_000)], &[("v1", Active)], ready(&v1)));
    let client = Client::new(&registry.endpoint()).unwrap();
    let balancer = client.service("catalog").connect().await.unwrap();
    let catalog = CatalogClient::new(balancer.clone());
    count(&catalog, 20).await;

    for instance in &v1 {
        instance.set_behavior(Behavior::Hangs);
    }
    let mut slow = Vec::new();
    let busy = |instance: &Instance| instance.in_flight() > 0;
    // Balancing favors the faster instance, so keep sending until both are busy.
    while slow.len() < 8 || !v1.iter().all(busy) {
        let catalog = catalog.clone();
        slow.push(tokio::spawn(async move { get(&catalog, 1).await }));
        assert!(slow.len() < 10_000, "an instance has no calls in flight");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let drained = vec![
        wire_instance(&v1[0], Draining),
        wire_instance(&v1[1], Ready),
    ];
    registry
        .state
        .publish(view(11, &[("v1", 10_000)], &[("v1", Active)], drained));
    wait_for_revision(&balancer, 11).await;
    let started = v1[0].requests();
    v1[1].set_behavior(Behavior::Responds);
    count(&catalog, 50).await;
    // Remove the instance while it still has in-flight requests.
    let gone = ready(v1.iter().skip(1));
    registry
        .state
        .publish(view(12, &[("v1", 10_000)], &[("v1", Active)], gone));
    wait_for_revision(&balancer, 12).await;
    v1[0].set_behavior(Behavior::Responds);
    for call in slow {
        call.await.unwrap().unwrap();
    }
    assert_eq!(v1[0].requests(), started);
}

#[tokio::test]
async fn request_to_empty_service_fails_unless_wait_for_ready_is_set() {
    let registry = Registry::start();
    registry
        .state
        .publish(view(10, &[("v1", 10_000)], &[("v1", Active)], Vec::new()));
    let client = Client::new(&registry.endpoint()).unwrap();
    let short_timeout = client.picker("catalog").connect().await.unwrap();
    let error = short_timeout.pick().await.unwrap_err();
    assert_eq!(error.kind(), RequestErrorKind::NoInstance);
    assert!(error.to_string().contains("0 known"), "{error}");

    let patient = client
        .picker("catalog")
        .wait_for_ready(true)
        .connect()
        .await
        .unwrap();
    let waiting = tokio::spawn(async move { patient.pick().await.map(|p| p.address().to_owned()) });
    let v1 = Instance::start_group("v1", 1);
    registry
        .state
        .publish(view(11, &[("v1", 10_000)], &[("v1", Active)], ready(&v1)));
    assert_eq!(waiting.await.unwrap().unwrap(), v1[0].address());
}

#[tokio::test]
async fn wait_for_ready_respects_the_deadline() {
    let registry = Registry::start();
    registry
        .state
        .publish(view(10, &[("v1", 10_000)], &[("v1", Active)], Vec::new()));
    let client = Client::new(&registry.endpoint()).unwrap();
    let service = client.service("catalog").wait_for_ready(true);
    let balancer = service
        .timeout(Duration::from_millis(50))
        .connect()
        .await
        .unwrap();
    let status = get(&CatalogClient::new(balancer), 1).await.unwrap_err();
    assert_eq!(status.code(), Code::DeadlineExceeded, "{status}");
    assert!(status.message().contains("0 known"), "{status}");
}

#[tokio::test]
async fn request_fails_if_the_first_view_never_arrives() {
    let mut registry = Registry::start();
    registry.kill();
    let client = Client::new(&registry.endpoint()).unwrap();
    let balancer = client.service("catalog").connect_lazy().unwrap();
    tokio::time::pause();
    let status = get(&CatalogClient::new(balancer), 1).await.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable, "{status}");
}

#[tokio::test]
async fn unreachable_instance_error_includes_its_address() {
    let registry = Registry::start();
    let mut v1 = Instance::start_group("v1", 1);
    v1[0].kill();
    registry
        .state
        .publish(view(10, &[("v1", 10_000)], &[("v1", Active)], ready(&v1)));
    let client = Client::new(&registry.endpoint()).unwrap();
    let balancer = client.service("catalog").connect().await.unwrap();
    let status = get(&CatalogClient::new(balancer), 1).await.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable);
    assert!(status.message().contains(&v1[0].address()), "{status}");
    assert!(
        status.message().contains("1 known, none connected"),
        "{status}"
    );
}

#[tokio::test]
async fn loads_are_reported_by_group() {
    let registry = Registry::start();
    let v1 = Instance::start_group("v1", 1);
    let v2 = Instance::start_group("v2", 1);
    v2[0].set_behavior(Behavior::Fails(Code::Internal));
    let all = ready(v1.iter().chain(&v2));
    let groups = [("v1", Active), ("v2", Active)];
    registry
        .state
        .publish(view(10, &[("v1", 7_500), ("v2", 2_500)], &groups, all));
    let client = Client::new(&registry.endpoint()).unwrap();
    let catalog = CatalogClient::new(client.service("catalog").connect().await.unwrap());
    for item_id in 0..100 {
        let _ = get(&catalog, item_id).await;
    }
    until("the load reports of all calls", || {
        let (healthy, failing) = (registry.state.loads("v1"), registry.state.loads("v2"));
        healthy.0 + failing.0 == 100 && healthy.1 == 0 && failing.1 == failing.0
    })
    .await;
}

/// Picks repeatedly until the given instance is chosen.
async fn picked_at(picker: &EndpointPicker, instance_id: &str) -> PickedEndpoint {
    loop {
        let picked = picker.pick().await.unwrap();
        if picked.instance_id() == instance_id {
            return picked;
        }
        picked.success();
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn picker_avoids_an_endpoint_reported_as_unreachable() {
    let registry = Registry::start();
    let mut v1 = Instance::start_group("v1", 2);
    registry
        .state
        .publish(view(10, &[("v1", 10_000)], &[("v1", Active)], ready(&v1)));
    let client = Client::new(&registry.endpoint()).unwrap();
    let picker = client.picker("catalog").connect().await.unwrap();
    let found = picked_at(&picker, "v1-0").await;
    v1[0].kill();
    found.unreachable();
    // A background task processes the report, so the next picks may still return the endpoint.
    let mut consecutive = 0;
    while consecutive < 20 {
        let picked = picker.pick().await.unwrap();
        consecutive = if picked.instance_id() == "v1-1" {
            consecutive + 1
        } else {
            0
        };
        tokio::task::yield_now().await;
    }
}
