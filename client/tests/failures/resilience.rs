//! Idempotent requests must succeed as long as enough instances are healthy.

use std::time::Duration;

use tonic::Code;
use trimtab_client::Client;
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::traffic::{Catalog, Traffic};

use crate::instance::{Fault, Instance};

/// Request timeout, long enough for a caller to detect a hung instance.
const TIMEOUT: Duration = Duration::from_secs(9);

/// How long to keep an instance hung so that callers detect it. Other faults need no wait, because
/// the first few requests reveal them.
const HANG_TIME: Duration = Duration::from_secs(9);

const CALLERS: usize = 16;

pub async fn retry_safe(client: &Client) -> Catalog {
    let service = client.service("catalog").idempotent(true).timeout(TIMEOUT);
    let service = service.hedge_after(Duration::from_secs(1));
    CatalogClient::new(service.connect().await.unwrap())
}

/// Returns a client that retries but has no timeout or hedging.
async fn without_timeouts(client: &Client) -> Catalog {
    CatalogClient::new(
        client
            .service("catalog")
            .idempotent(true)
            .connect()
            .await
            .unwrap(),
    )
}

/// Asserts that no request fails while the `faulty` instances have `fault`, or after they recover.
async fn assert_survives(
    caller: impl AsyncFn(&Client) -> Catalog,
    fault: Fault,
    instances: usize,
    faulty: std::ops::Range<usize>,
) {
    let cluster = Cluster::start(1).await;
    let instances = Instance::registered(&cluster, "v1", instances).await;
    let client = Client::new(&cluster.endpoints()).unwrap();
    let traffic = Traffic::start(&caller(&client).await, CALLERS);
    traffic.wait_for_progress(500).await;
    traffic.slowest();
    for instance in &instances[faulty.clone()] {
        instance.fail(fault);
    }
    traffic.wait_for_progress(3_000).await;
    if matches!(fault, Fault::Frozen | Fault::Stuck) {
        tokio::time::sleep(HANG_TIME).await;
    }
    let slowest = traffic.slowest();
    for instance in &instances[faulty.clone()] {
        instance.heal();
    }
    traffic.wait_for_progress(500).await;
    let (requests, failures) = traffic.end().await;
    println!("{fault:?} on {faulty:?}: {requests} requests, max latency {slowest:?}");
    assert!(
        failures.is_empty(),
        "{fault:?}: {} of {requests} failed, first {:#?}",
        failures.len(),
        &failures[..failures.len().min(5)]
    );
}

macro_rules! one_of_five {
    ($($name:ident: $fault:expr;)*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() {
            assert_survives(retry_safe, $fault, 5, 0..1).await;
        }
    )*};
}

one_of_five! {
    tolerates_one_dead_instance: Fault::Dead;
    tolerates_one_frozen_instance: Fault::Frozen;
    tolerates_one_stuck_instance: Fault::Stuck;
    tolerates_one_instance_resetting_connections: Fault::Resets;
    tolerates_one_slow_instance: Fault::Slow(500);
    tolerates_network_latency_to_one_instance: Fault::Latency(200);
    tolerates_one_instance_returning_unavailable: Fault::Error(Code::Unavailable);
    tolerates_one_instance_returning_internal: Fault::Error(Code::Internal);
    tolerates_one_instance_returning_unknown: Fault::Error(Code::Unknown);
}

/// Like `one_of_five!`, for callers with no timeout.
macro_rules! without_timeouts {
    ($($name:ident: $fault:expr;)*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() {
            assert_survives(without_timeouts, $fault, 5, 0..1).await;
        }
    )*};
}

without_timeouts! {
    tolerates_one_dead_instance_without_timeouts: Fault::Dead;
    tolerates_one_frozen_instance_without_timeouts: Fault::Frozen;
}

/// Like `one_of_five!`, with three of six instances faulty.
macro_rules! half {
    ($($name:ident: $fault:expr;)*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() {
            assert_survives(retry_safe, $fault, 6, 0..3).await;
        }
    )*};
}

half! {
    tolerates_half_the_instances_dying: Fault::Dead;
    tolerates_half_the_instances_freezing: Fault::Frozen;
    tolerates_half_the_instances_slowing_down: Fault::Slow(300);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tolerates_rolling_failures() {
    let cluster = Cluster::start(1).await;
    let instances = Instance::registered(&cluster, "v1", 5).await;
    let client = Client::new(&cluster.endpoints()).unwrap();
    // Hedge quickly, so that requests to a hung instance succeed before the next fault.
    let attempt = Duration::from_millis(200);
    let service = client.service("catalog").idempotent(true).timeout(TIMEOUT);
    let catalog = CatalogClient::new(service.hedge_after(attempt).connect().await.unwrap());
    let traffic = Traffic::start(&catalog, CALLERS);
    let faults = [
        Fault::Dead,
        Fault::Error(Code::Unavailable),
        Fault::Resets,
        Fault::Slow(200),
        Fault::Stuck,
    ];
    for (round, fault) in faults.into_iter().enumerate() {
        for instance in &instances {
            instance.fail(fault);
            traffic.wait_for_progress(300).await;
            instance.heal();
            tokio::join!(
                traffic.wait_for_progress(100),
                tokio::time::sleep(attempt * 2)
            );
            let failed = traffic.failed();
            assert_eq!(failed, 0, "{fault:?} at {}, round {round}", instance.id);
        }
    }
    let (requests, failures) = traffic.end().await;
    assert!(failures.is_empty(), "of {requests}: {:?}", failures.first());
}
