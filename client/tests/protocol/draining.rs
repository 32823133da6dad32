//! Graceful shutdown: an instance starts draining, waits for callers' acks and deregisters.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use tokio::time::timeout;
use trimtab_client::Client;
use trimtab_proto::demo::v1::GetItemRequest;
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_testing::{FakeRegistry, InstanceStatus};
use trimtab_tests::eventually::{WAIT_TIMEOUT, until};
use trimtab_tests::instance::{Behavior, Instance};

use crate::watching::call;

/// The requests aren't idempotent, so retries can't hide one that a shutdown interrupts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_shutdown_drops_no_requests() {
    let registry = FakeRegistry::start().await.unwrap();
    let serving = Client::new(&registry.endpoint()).unwrap();
    let mut instances = Vec::new();
    for number in 0..4 {
        let instance = Instance::start("v1", &format!("i{number}"));
        instance.set_behavior(Behavior::RespondsAfter(Duration::from_millis(5)));
        let address = instance.address();
        let registered = serving.register("catalog", "v1", address).id(&instance.id);
        instances.push((instance, registered.start().await.unwrap()));
    }
    let stop = Arc::new(AtomicBool::new(false));
    let mut callers = Vec::new();
    for _ in 0..4 {
        let client = Client::new(&registry.endpoint()).unwrap();
        let balancer = client.service("catalog").connect().await.unwrap();
        for _ in 0..4 {
            let mut catalog = CatalogClient::new(balancer.clone());
            let stop = Arc::clone(&stop);
            callers.push(tokio::spawn(async move {
                let mut requests = 0_u64;
                while !stop.load(Ordering::SeqCst) {
                    let request = GetItemRequest { item_id: requests };
                    catalog.get_item(request).await.expect("no request fails");
                    requests += 1;
                }
                requests
            }));
        }
    }
    let last = instances.split_off(3);
    for (mut instance, registration) in instances {
        until("more than 20 calls", || instance.requests() > 20).await;
        let drained = registration.drain(Duration::from_secs(20)).await.unwrap();
        assert!(drained.complete, "{drained:?}");
        instance.shut_down().await;
        instance.kill();
    }
    stop.store(true, Ordering::SeqCst);
    for caller in callers {
        assert!(caller.await.unwrap() > 0);
    }
    drop(last);
}

/// The instance must still deregister when a caller never acknowledges the drain.
#[tokio::test]
async fn drain_times_out_and_reports_the_hung_caller() {
    let registry = FakeRegistry::start().await.unwrap();
    let instance = Instance::start("v1", "a");
    let client = Client::new(&registry.endpoint()).unwrap();
    let registration = client.register("catalog", "v1", instance.address());
    let registration = registration.start().await.unwrap();

    // Simulate a hung caller by blocking its runtime.
    let endpoint = registry.endpoint();
    let (resume, waits) = mpsc::channel::<()>();
    let (hanging, hangs) = mpsc::channel::<()>();
    let should_hang = Arc::new(AtomicBool::new(false));
    let hang_requested = Arc::clone(&should_hang);
    let caller = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let client = Client::builder()
                .name("hangs")
                .endpoints(&endpoint)
                .build()
                .unwrap();
            let balancer = client.service("catalog").connect().await.unwrap();
            call(&balancer).await;
            while !hang_requested.load(Ordering::SeqCst) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            hanging.send(()).unwrap();
            let _ = waits.recv();
        });
    });
    let confirmed = registry.until("its ack", |clients| {
        clients.acknowledged("catalog") > Some(0)
    });
    confirmed.await.unwrap();
    should_hang.store(true, Ordering::SeqCst);
    hangs.recv_timeout(WAIT_TIMEOUT).unwrap();
    let draining = timeout(WAIT_TIMEOUT, registration.drain(Duration::from_millis(300)));
    let drained = draining.await.expect("the drain ends").unwrap();
    assert!(!drained.complete);
    assert_eq!(drained.laggards, ["hangs"]);
    assert!(registry.clients().registrations.is_empty());
    resume.send(()).unwrap();
    caller.join().unwrap();
}

/// An instance must be able to stop while the registry is unavailable.
#[tokio::test]
async fn drain_without_a_registry_fails_at_its_timeout() {
    let mut registry = FakeRegistry::start().await.unwrap();
    let client = Client::new(&registry.endpoint()).unwrap();
    let registration = client.register("catalog", "v1", "127.0.0.1:1");
    let registration = registration.start().await.unwrap();
    let clients = registry.clients();
    assert_eq!(
        clients.registrations[0].instance.status(),
        InstanceStatus::Ready
    );
    registry.stop().await;
    let draining = timeout(WAIT_TIMEOUT, registration.drain(Duration::from_secs(1)));
    let error = draining.await.expect("the drain ends").unwrap_err();
    assert!(error.is_transient(), "{error}");
}
