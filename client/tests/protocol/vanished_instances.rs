//! Instances that disappear from the view while still connected and healthy.

use std::time::{Duration, Instant as Time};

use trimtab_client::policy::{Balancing, Policy};
use trimtab_client::{Balancer, Client, RequestErrorKind};
use trimtab_proto::demo::v1::GetItemRequest;
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_proto::v1 as wire;
use trimtab_tests::eventually::{WAIT_TIMEOUT, until};
use trimtab_tests::instance::{Instance, requests};
use wire::GroupState::{Active, Standby};
use wire::InstanceStatus::Draining;

use crate::registry::{Registry, ready, view, wire_instance};
use crate::watching::{call, error_kind, plain};

#[tokio::test]
async fn vanished_instances_receive_traffic_until_enough_others_are_connected() {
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

    // The view lists fewer than half of the connected instances, so all five keep getting traffic.
    // Use round robin, because least-loaded balancing could favor the listed instance.
    let mut policy = Policy::default();
    policy.balancing = Balancing::RoundRobin;
    let mut shrunk = plain(11, &v1[..1]);
    shrunk.route.as_mut().unwrap().policy = Some((&policy).into());
    registry.state.publish(shrunk);
    until("revision 11", || balancer.revision() == 11).await;
    let before = requests(&v1[1..]);
    for _ in 0..50 {
        call(&balancer).await;
    }
    assert!(requests(&v1[1..]) >= before + 25);

    // Listing four of the eight connected instances is enough to stop using the unlisted ones.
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
    assert_eq!(requests(&v1), before, "unlisted instances received traffic");

    // When the listed instances die, traffic falls back to the unlisted ones.
    for instance in &mut enough {
        instance.kill();
    }
    for _ in 0..50 {
        call(&balancer).await;
    }
    assert!(requests(&v1) >= before + 50);
    // An unlisted instance is abandoned once its connection breaks.
    for instance in &mut v1 {
        instance.kill();
    }
    let strict = client.service("catalog");
    let strict = strict.connect().await.unwrap();
    eventually_none(&strict).await;
}

/// Sends requests until every instance has received one, and is therefore connected.
async fn all_called(balancer: &Balancer, instances: &[Instance]) {
    let started = Time::now();
    while !instances.iter().all(|instance| instance.requests() > 0) {
        call(balancer).await;
        assert!(started.elapsed() < WAIT_TIMEOUT, "an instance got no calls");
    }
}

/// Sends requests until one fails because no instance is available.
async fn eventually_none(balancer: &Balancer) {
    let started = Time::now();
    loop {
        let mut catalog = CatalogClient::new(balancer.clone());
        let response = catalog.get_item(GetItemRequest { item_id: 1 }).await;
        if let Err(status) = response
            && error_kind(&status) == Some(RequestErrorKind::NoInstance)
        {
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
async fn drained_and_torn_down_instances_receive_no_traffic() {
    let registry = Registry::start();
    let v1 = Instance::start_group("v1", 4);
    let v2 = Instance::start_group("v2", 4);
    registry.state.publish(plain(10, &v1));
    let client = Client::new(&registry.endpoint()).unwrap();
    let balancer = client.service("catalog").connect().await.unwrap();
    all_called(&balancer, &v1).await;
    // Switch to v2 and remove all of v1's instances in a single view.
    let groups = [("v1", Standby), ("v2", Active)];
    let switched = view(11, &[("v2", 10_000)], &groups, ready(&v2));
    registry.state.publish(switched);
    until("the switch", || balancer.revision() == 11).await;
    let (_, mut before) = (call(&balancer).await, requests(&v1));
    for _ in 0..20 {
        call(&balancer).await;
    }
    assert_eq!(requests(&v1), before);

    // Drain all of v2's instances before removing them.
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
