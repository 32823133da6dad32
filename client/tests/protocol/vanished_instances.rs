//! Views that drop instances which are still connected and respond.

use std::time::{Duration, Instant as Time};

use trimtab_client::{Balancer, Client};
use trimtab_proto::demo::v1::GetItemRequest;
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_proto::v1 as wire;
use trimtab_tests::eventually::{WAIT_TIMEOUT, until};
use trimtab_tests::instance::{Instance, requests};
use wire::GroupState::{Active, Standby};
use wire::InstanceStatus::Draining;

use crate::registry::{Registry, ready, view, wire_instance};
use crate::watching::{call, plain};

#[tokio::test]
async fn vanished_instances_get_calls_until_enough_others_are_connected() {
    let registry = Registry::start();
    let mut v1 = Instance::start_group("v1", 5);
    registry.state.publish(plain(10, &v1));
    let client = Client::new(&registry.endpoint()).unwrap();
    let balancer = client
        .service("catalog")
        .idempotent(true)
        .connect()
        .await
        .unwrap();
    all_called(&balancer, &v1).await;

    // The view lists one of five connected instances. That is less than half, so all five still
    // take calls.
    registry.state.publish(plain(11, &v1[..1]));
    until("revision 11", || balancer.revision() == 11).await;
    let before = requests(&v1[1..]);
    for _ in 0..50 {
        call(&balancer).await;
    }
    assert!(requests(&v1[1..]) >= before + 25);

    // The view lists four instances. Eight are connected, so the four are enough.
    let mut enough = Vec::new();
    for number in 5..8 {
        enough.push(Instance::start("v1", &format!("v1-{number}")));
    }
    enough.push(v1.remove(0));
    registry.state.publish(plain(12, &enough));
    all_called(&balancer, &enough).await;
    let before = requests(&v1);
    for _ in 0..50 {
        call(&balancer).await;
    }
    assert_eq!(requests(&v1), before, "the dropped instances get no calls");

    // The listed instances end. The dropped instances take the calls again.
    for instance in &mut enough {
        instance.kill();
    }
    for _ in 0..50 {
        call(&balancer).await;
    }
    assert!(requests(&v1) >= before + 50);
    // When the connection of a dropped instance breaks, it takes no more calls.
    for instance in &mut v1 {
        instance.kill();
    }
    let strict = client.service("catalog");
    let strict = strict.connect().await.unwrap();
    eventually_none(&strict).await;
}

/// Makes calls until every instance has received one. Then all are connected.
async fn all_called(balancer: &Balancer, instances: &[Instance]) {
    let started = Time::now();
    while !instances.iter().all(|instance| instance.requests() > 0) {
        call(balancer).await;
        assert!(started.elapsed() < WAIT_TIMEOUT, "an instance got no calls");
    }
}

/// Makes calls until one fails because there is no instance.
async fn eventually_none(balancer: &Balancer) {
    let started = Time::now();
    loop {
        let mut catalog = CatalogClient::new(balancer.clone());
        let response = catalog.get_item(GetItemRequest { item_id: 1 }).await;
        if response.is_err_and(|status| status.message().contains("no instance of catalog")) {
            return;
        }
        assert!(
            started.elapsed() < WAIT_TIMEOUT,
            "an instance still gets calls"
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn vanished_service_is_called_while_its_instances_respond() {
    let registry = Registry::start();
    let v1 = Instance::start_group("v1", 4);
    registry.state.publish(plain(10, &v1));
    let client = Client::new(&registry.endpoint()).unwrap();
    let balancer = client.service("catalog").connect().await.unwrap();
    all_called(&balancer, &v1).await;
    registry.state.remove("catalog", 11);
    until("revision 11", || balancer.revision() == 11).await;
    for _ in 0..20 {
        call(&balancer).await;
    }
}

#[tokio::test]
async fn drained_and_torn_down_instances_get_no_calls() {
    let registry = Registry::start();
    let v1 = Instance::start_group("v1", 4);
    let v2 = Instance::start_group("v2", 4);
    registry.state.publish(plain(10, &v1));
    let client = Client::new(&registry.endpoint()).unwrap();
    let balancer = client.service("catalog").connect().await.unwrap();
    all_called(&balancer, &v1).await;
    // One view moves all calls to v2 and drops all instances of v1.
    let groups = [("v1", Standby), ("v2", Active)];
    let switched = view(11, &[("v2", 10_000)], &groups, ready(&v2));
    registry.state.publish(switched);
    until("the switch", || balancer.revision() == 11).await;
    let (_, mut before) = (call(&balancer).await, requests(&v1));
    for _ in 0..20 {
        call(&balancer).await;
    }
    assert_eq!(requests(&v1), before);

    // All instances of v2 drain. Then a view drops them.
    let draining = v2
        .iter()
        .map(|instance| wire_instance(instance, Draining))
        .collect();
    registry
        .state
        .publish(view(12, &[("v2", 10_000)], &[("v2", Active)], draining));
    until("revision 12", || balancer.revision() == 12).await;
    before = requests(&v2);
    registry
        .state
        .publish(view(13, &[("v2", 10_000)], &[("v2", Active)], vec![]));
    until("revision 13", || balancer.revision() == 13).await;
    let strict = client.service("catalog");
    eventually_none(&strict.connect().await.unwrap()).await;
    assert_eq!(requests(&v2), before);
}
