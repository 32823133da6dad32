//! Tests for `trimtab_testing::FakeRegistry`.

use std::time::Duration;

use trimtab_client::policy::Policy;
use trimtab_client::{Client, Error};
use trimtab_testing::{FakeInstance, FakeRegistry, FakeService, InstanceStatus};
use trimtab_tests::eventually::until;
use trimtab_tests::instance::Instance;

use crate::watching::call;

fn fake(instance: &Instance) -> FakeInstance {
    FakeInstance::new(&instance.id, &instance.group, instance.address())
}

fn catalog(weights: &[(&str, u32)], instances: &[&[Instance]]) -> FakeService {
    let mut service = FakeService::new("catalog");
    service.set_weights(weights);
    for instance in instances.iter().copied().flatten() {
        service.insert_instance(fake(instance));
    }
    service
}

#[tokio::test]
async fn callers_follow_and_acknowledge_published_views() {
    let registry = FakeRegistry::start().await.unwrap();
    let v1 = Instance::start_group("v1", 2);
    let v2 = Instance::start_group("v2", 2);
    let first = registry
        .publish(catalog(&[("v1", 10_000)], &[&v1, &v2]))
        .unwrap();
    let client = Client::builder().name("web-1").zone("a");
    let client = client.endpoints(&registry.endpoint()).build().unwrap();
    let balancer = client.service("catalog").connect().await.unwrap();
    for _ in 0..20 {
        call(&balancer).await;
    }
    let load = |clients: &trimtab_testing::Clients| {
        clients.load("catalog", "v1").requests == 20 && clients.load("catalog", "v2").requests == 0
    };
    let clients = registry.until("the loads", load).await.unwrap();
    assert_eq!(
        (&*clients.callers[0].name, &*clients.callers[0].zone),
        ("web-1", "a")
    );
    assert_eq!(clients.acknowledged("catalog"), Some(first));

    let second = registry.change("catalog", |service| service.set_weights(&[("v2", 10_000)]));
    let second = second.unwrap();
    let confirmed =
        |clients: &trimtab_testing::Clients| clients.acknowledged("catalog") == Some(second);
    registry.until("the ack", confirmed).await.unwrap();
    call(&balancer).await;
    assert_eq!(v2.iter().map(Instance::requests).sum::<u64>(), 1);

    // v1 is now on standby, so traffic falls back to it when all of v2 is draining.
    registry
        .change("catalog", |service| {
            for instance in &v2 {
                assert!(service.set_status(&instance.id, InstanceStatus::Draining));
            }
        })
        .unwrap();
    until("the drain in a view", || balancer.revision() > second).await;
    call(&balancer).await;
    registry.remove("catalog");
    let error = client.service("nothing").connect().await.unwrap_err();
    assert!(matches!(error, Error::NotFound(_)), "{error}");
}

#[tokio::test]
async fn invalid_weights_are_rejected() {
    let registry = FakeRegistry::start().await.unwrap();
    let error = registry
        .publish(catalog(&[("v1", 9_000)], &[]))
        .unwrap_err();
    assert!(matches!(error, Error::Invalid(_)), "{error}");
    let error = registry.change("catalog", |service| service.set_policy(Policy::default()));
    assert!(matches!(error, Err(Error::NotFound(_))), "{error:?}");
    registry.publish(catalog(&[("v1", 10_000)], &[])).unwrap();
    let error = registry.change("catalog", |service| service.set_weights(&[("v1", 10_001)]));
    assert!(matches!(error, Err(Error::Invalid(_))), "{error:?}");
}

#[tokio::test]
async fn requests_succeed_while_the_registry_is_unresponsive_or_stopped() {
    let mut registry = FakeRegistry::start().await.unwrap();
    let v1 = Instance::start_group("v1", 2);
    registry
        .publish(catalog(&[("v1", 10_000)], &[&v1]))
        .unwrap();
    let client = Client::new(&registry.endpoint()).unwrap();
    let balancer = client.service("catalog").connect().await.unwrap();
    registry.set_unresponsive(true);
    let while_unresponsive =
        registry.change("catalog", |service| service.set_weights(&[("v1", 10_000)]));
    let while_unresponsive = while_unresponsive.unwrap();
    for _ in 0..20 {
        call(&balancer).await;
    }
    assert!(balancer.revision() < while_unresponsive);
    registry.set_unresponsive(false);
    until("the newest view", || {
        balancer.revision() == while_unresponsive
    })
    .await;

    registry.stop().await;
    for _ in 0..20 {
        call(&balancer).await;
    }
    let gone = registry.until("no watch", |clients| clients.callers.is_empty());
    gone.await.unwrap();
    registry.restart().await.unwrap();
    let back = |clients: &trimtab_testing::Clients| {
        clients.acknowledged("catalog") == Some(while_unresponsive)
    };
    registry
        .until("the ack after the restart", back)
        .await
        .unwrap();
}

#[tokio::test]
async fn instances_register_renew_lose_their_lease_and_leave() {
    let registry = FakeRegistry::start().await.unwrap();
    registry.set_keepalive_interval(Duration::from_millis(20));
    let client = Client::new(&registry.endpoint()).unwrap();
    let instance = client.register("catalog", "v1", "127.0.0.1:1").id("a");
    let instance = instance
        .zone("z")
        .ttl(Duration::from_secs(3))
        .start()
        .await
        .unwrap();
    let renewed = |clients: &trimtab_testing::Clients| {
        let found = clients.registration("catalog", "a");
        found.is_some_and(|registration| registration.keepalives > 2)
    };
    let clients = registry.until("renewals", renewed).await.unwrap();
    let message = &clients.registrations[0];
    assert_eq!((&*message.instance.zone, message.ttl.as_secs()), ("z", 3));
    assert_eq!(message.instance.status(), InstanceStatus::Ready);

    registry.expire("catalog", "a");
    registry.until("new keepalives", renewed).await.unwrap();

    // Connect a caller so that the drain has an ack to wait for.
    let balancer = client.service("catalog").connect().await.unwrap();
    registry
        .until("a caller", |clients| {
            clients.acknowledged("catalog") > Some(0)
        })
        .await
        .unwrap();
    assert!(
        instance
            .drain(Duration::from_secs(20))
            .await
            .unwrap()
            .complete
    );
    assert!(registry.clients().registrations.is_empty());
    drop(balancer);

    registry.reject_registrations(Some("the group is being torn down"));
    let rejected = client
        .register("catalog", "v1", "127.0.0.1:1")
        .start()
        .await;
    assert!(
        matches!(&rejected, Err(Error::Rejected(why)) if why.message.contains("torn down")),
        "{rejected:?}"
    );
}

#[tokio::test]
async fn caller_follows_a_recreated_cluster() {
    let dir = tempfile::TempDir::new().unwrap();
    let mut registry = FakeRegistry::start().await.unwrap();
    let v1 = Instance::start_group("v1", 1);
    for _ in 0..5 {
        registry
            .publish(catalog(&[("v1", 10_000)], &[&v1]))
            .unwrap();
    }
    let client = || {
        let client = Client::builder().cache_dir(dir.path());
        client.endpoints(&registry.endpoint()).build().unwrap()
    };
    let first = client();
    let _catalog = first.service("catalog").connect().await.unwrap();
    until("the view on disk", || {
        std::fs::read_dir(dir.path()).unwrap().count() == 1
    })
    .await;
    drop((first, _catalog));
    let cold = client();
    registry.stop().await;
    let balancer = cold.service("catalog").connect().await.unwrap();
    assert_eq!(balancer.revision(), 5);
    registry.recreate_cluster();
    registry
        .publish(catalog(&[("v1", 10_000)], &[&v1]))
        .unwrap();
    registry.restart().await.unwrap();
    until("the view of the new cluster", || balancer.revision() == 1).await;
}
