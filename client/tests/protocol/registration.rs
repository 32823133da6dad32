//! Instance registration: settings, keepalives, lost leases and deregistration.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::net::TcpListener;
use trimtab_client::{Client, Error, Readiness, RegistrationBuilder};
use trimtab_testing::{Clients, FakeRegistry, InstanceStatus};

async fn start() -> (FakeRegistry, Client) {
    let registry = FakeRegistry::start().await.unwrap();
    registry.set_keepalive_interval(Duration::from_millis(20));
    let client = Client::new(&registry.endpoint()).unwrap();
    (registry, client)
}

fn instance(client: &Client, id: &str) -> RegistrationBuilder {
    client.register("catalog", "v1", "127.0.0.1:8080").id(id)
}

fn keepalives(clients: &Clients, id: &str) -> u64 {
    let registration = clients.registration("catalog", id);
    registration.map_or(0, |registration| registration.keepalives)
}

/// Waits for three more keepalives.
async fn is_kept_alive(registry: &FakeRegistry, id: &str) {
    let enough = keepalives(&registry.clients(), id) + 3;
    let kept_alive = registry.until("keepalives", |clients| keepalives(clients, id) >= enough);
    kept_alive.await.unwrap();
}

#[tokio::test]
async fn registration_applies_builder_settings_and_readiness_changes() {
    let (registry, client) = start().await;
    let starting = instance(&client, "a").zone("z1").capacity(200);
    let starting = starting.metadata("build", "77").starting();
    let registration = starting.ttl(Duration::from_secs(3)).start().await.unwrap();
    let reported = registry.clients().registrations.remove(0);
    let registered = &reported.instance;
    assert_eq!((&*registered.group, &*registered.zone), ("v1", "z1"));
    assert_eq!((registered.capacity, reported.ttl.as_secs()), (200, 3));
    assert_eq!(registered.metadata["build"], "77");
    assert_eq!(registered.status(), InstanceStatus::Starting);
    registration.set_readiness(Readiness::Ready).await.unwrap();
    let status = registry.clients().registrations[0].instance.status();
    assert_eq!(status, InstanceStatus::Ready);
}

#[tokio::test]
async fn readiness_change_does_not_undo_a_drain() {
    let (registry, client) = start().await;
    let registration = instance(&client, "a").start().await.unwrap();
    registration.stop_traffic(Duration::ZERO).await.unwrap();

    registration.set_readiness(Readiness::Ready).await.unwrap();
    let status = registry.clients().registrations[0].instance.status();
    assert_eq!(status, InstanceStatus::Draining);
}

#[tokio::test]
async fn instance_that_lost_its_lease_registers_again_with_its_last_status() {
    let (registry, client) = start().await;
    let registration = instance(&client, "a").starting().start().await.unwrap();
    registration.set_readiness(Readiness::Ready).await.unwrap();
    registry.expire("catalog", "a");
    is_kept_alive(&registry, "a").await;
    let status = registry.clients().registrations[0].instance.status();
    assert_eq!(status, InstanceStatus::Ready);
}

#[tokio::test]
async fn start_waits_for_the_registry_until_the_startup_timeout() {
    let (mut registry, client) = start().await;
    registry.stop().await;
    let short_timeout = instance(&client, "a").startup_timeout(Duration::from_millis(50));
    let failed = short_timeout.start().await;
    assert!(
        matches!(failed, Err(Error::Unavailable { .. })),
        "{failed:?}"
    );
    let starting = tokio::spawn(instance(&client, "a").start());
    registry.restart().await.unwrap();
    starting.await.unwrap().unwrap();
}

#[tokio::test]
async fn rejected_registration_is_not_retried_and_deregistration_frees_the_id() {
    let (registry, client) = start().await;
    registry.reject_registrations(Some("group v1 is being torn down"));
    let rejected = instance(&client, "a").start().await;
    assert!(matches!(rejected, Err(Error::Rejected(_))), "{rejected:?}");
    registry.reject_registrations(None);
    let first = instance(&client, "a").start().await.unwrap();
    let second = instance(&client, "a").start().await;
    assert!(matches!(second, Err(Error::Invalid(_))), "{second:?}");
    first.deregister().await.unwrap();
    instance(&client, "a").start().await.unwrap();
}

#[tokio::test]
async fn shutdown_request_only_reaches_the_retired_instance() {
    let (registry, client) = start().await;
    let staying = instance(&client, "a").start().await.unwrap();
    let leaving = instance(&client, "b").start().await.unwrap();
    registry.retire("catalog", "b");
    leaving.shutdown_requested().await;
    assert!(leaving.shutdown_requested().now_or_never().is_some());
    assert!(staying.shutdown_requested().now_or_never().is_none());
}

#[tokio::test]
async fn dropped_registration_sends_no_keepalives_and_keeps_its_lease() {
    let (registry, client) = start().await;
    let dropped = instance(&client, "a").start().await.unwrap();
    let _kept = instance(&client, "b").start().await.unwrap();
    drop(client);
    is_kept_alive(&registry, "a").await;
    drop(dropped);
    is_kept_alive(&registry, "b").await;
    let before = keepalives(&registry.clients(), "a");
    is_kept_alive(&registry, "b").await;
    assert_eq!(keepalives(&registry.clients(), "a"), before);
    assert!(registry.clients().registration("catalog", "a").is_some());
}

#[tokio::test]
async fn keepalives_back_off_during_an_outage_and_report_recovery() {
    let (mut registry, client) = start().await;
    registry.set_keepalive_interval(Duration::from_secs(5));
    let registration = instance(&client, "a").start().await.unwrap();
    let first = registry.until("the first keepalive", |clients| {
        keepalives(clients, "a") > 0
    });
    first.await.unwrap();
    registration.registry_available().await;
    registry.stop().await;
    let reason = registration.registry_unavailable().await;
    assert!(reason.contains(&registry.endpoint()), "{reason}");

    let tries = Arc::new(AtomicUsize::new(0));
    let counting = tokio::spawn({
        let tries = Arc::clone(&tries);
        let listener = TcpListener::bind(registry.endpoint()).await.unwrap();
        async move {
            while listener.accept().await.is_ok() {
                tries.fetch_add(1, Ordering::SeqCst);
            }
        }
    });
    tokio::time::pause();
    tokio::time::sleep(Duration::from_secs(300)).await;
    tokio::time::resume();
    let tries = tries.load(Ordering::SeqCst);
    // Backoff is capped at a third of the TTL (5 seconds), and jitter can halve each delay.
    assert!((50..=130).contains(&tries), "{tries} in 5 minutes");

    counting.abort();
    let _ = counting.await;
    registry.restart().await.unwrap();
    registration.registry_available().await;
}
