//! Connections with slow handshakes.

use std::time::Duration;

use tokio::net::TcpListener;
use trimtab_client::Client;
use trimtab_client_core::explain::ConnectionState;
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_testing::{FakeInstance, FakeRegistry, FakeService, InstanceStatus};
use trimtab_tests::address::unused_address;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::{eventually, until};
use trimtab_tests::instance::Instance;
use trimtab_tests::proxy::{Proxy, Throttle};
use trimtab_tests::traffic::get;

fn slow(target: &str, milliseconds: u64) -> Proxy {
    let throttle = Throttle {
        handshake: Duration::from_millis(milliseconds),
        ..Throttle::default()
    };
    Proxy::start_throttled(&[target], throttle)
}

#[tokio::test]
async fn instance_with_a_slow_handshake_receives_traffic() {
    let instance = Instance::start("v1", "a");
    let proxy = slow(&instance.address(), 1_500);
    let registry = FakeRegistry::start().await.unwrap();
    let catalog = FakeService::new("catalog")
        .weight("v1", 10_000)
        .instance(FakeInstance::new("a", "v1", proxy.address()));
    registry.publish(catalog).unwrap();
    let client = Client::new(&registry.endpoint()).unwrap();
    let catalog = CatalogClient::new(client.service("catalog").connect().await.unwrap());
    let response = eventually("a call", async || get(&catalog, 1).await, Result::is_ok).await;
    assert_eq!(response.unwrap().group, "v1");
}

#[tokio::test]
async fn request_waits_for_a_newly_ready_instance_to_connect() {
    let proxy = slow(&unused_address().to_string(), 200);
    let ready = FakeInstance::new("a", "v1", proxy.address());
    let registry = FakeRegistry::start().await.unwrap();
    let catalog = FakeService::new("catalog")
        .weight("v1", 10_000)
        .instance(ready.clone().status(InstanceStatus::Starting));
    registry.publish(catalog).unwrap();
    let client = Client::new(&registry.endpoint()).unwrap();
    let balancer = client.service("catalog").connect_lazy().unwrap();
    until("the first view", || balancer.revision() > 0).await;
    until("a failed attempt to connect", || {
        balancer.explain().groups[0].instances[0].connection == Some(ConnectionState::Disconnected)
    })
    .await;

    let instance = Instance::start("v1", "a");
    proxy.set_targets(&[&instance.address()]);
    let before = balancer.revision();
    let changed = registry.change("catalog", |catalog| catalog.insert_instance(ready));
    changed.unwrap();
    until("the next view", || balancer.revision() > before).await;
    get(&CatalogClient::new(balancer), 1).await.unwrap();
}

#[tokio::test]
async fn request_waits_for_a_reconnect_if_the_instance_became_ready_mid_handshake() {
    let silent = TcpListener::bind(unused_address()).await.unwrap();
    let proxy = slow(&silent.local_addr().unwrap().to_string(), 200);
    let ready = FakeInstance::new("a", "v1", proxy.address());
    let registry = FakeRegistry::start().await.unwrap();
    let catalog = FakeService::new("catalog")
        .weight("v1", 10_000)
        .instance(ready.clone().status(InstanceStatus::Starting));
    registry.publish(catalog).unwrap();
    let client = Client::new(&registry.endpoint()).unwrap();
    let balancer = client.service("catalog").connect_lazy().unwrap();
    let (first_attempt, _) = silent.accept().await.unwrap();
    until("the first view", || balancer.revision() > 0).await;

    let instance = Instance::start("v1", "a");
    proxy.set_targets(&[&instance.address()]);
    let before = balancer.revision();
    let changed = registry.change("catalog", |catalog| catalog.insert_instance(ready));
    changed.unwrap();
    until("the next view", || balancer.revision() > before).await;
    drop(first_attempt);
    get(&CatalogClient::new(balancer), 1).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_with_a_slow_handshake_gets_watches_and_keepalives() {
    let cluster = Cluster::start(1).await;
    cluster.register(1, "catalog", "v1", "a").await;
    let proxy = slow(&cluster.endpoints(), 2_200);
    let [caller, instance] = [(); 2].map(|()| Client::new(&proxy.address()).unwrap());
    let watch = async || caller.service("catalog").connect().await.map(drop);
    let registration = instance.register("cart", "v1", "127.0.0.1:1").start();
    let (_, registered) = tokio::join!(eventually("a view", watch, Result::is_ok), registration);
    let _registration = registered.unwrap();
    let streams = async || cluster.status(1).await[0].keepalive_streams;
    eventually("keepalives", streams, |streams| *streams > 0).await;
}
