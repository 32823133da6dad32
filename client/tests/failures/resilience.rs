//! No idempotent call fails while enough instances are healthy.

use std::time::Duration;

use tonic::Code;
use trimtab_client::Client;
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::traffic::{Catalog, Traffic};

use crate::instance::{Fault, Instance};

/// The time limit of a call. Longer than a caller needs to detect a hung instance.
const TIMEOUT: Duration = Duration::from_secs(9);

/// How long an instance hangs. Longer than a caller needs to detect it. The first calls detect
/// other faults.
const HANG_TIME: Duration = Duration::from_secs(9);

const CALLERS: usize = 16;

pub async fn retry_safe(client: &Client) -> Catalog {
    let service = client.service("catalog").idempotent(true).timeout(TIMEOUT);
    let service = service.hedge_after(Duration::from_secs(1));
    CatalogClient::new(service.connect().await.unwrap())
}

/// A caller with idempotent calls, and without time limits.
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

/// Makes calls while the instances `faulty` have a fault, and after they recovered. Panics if a
/// call fails.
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
    println!("{fault:?} of {faulty:?}: {requests} calls, the slowest took {slowest:?}");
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
    no_call_fails_when_one_of_five_dies: Fault::Dead;
    no_call_fails_when_one_of_five_freezes: Fault::Frozen;
    no_call_fails_when_one_of_five_is_stuck: Fault::Stuck;
    no_call_fails_when_one_of_five_resets_its_connections: Fault::Resets;
    no_call_fails_when_one_of_five_slows_down: Fault::Slow(500);
    no_call_fails_when_the_network_to_one_of_five_slows_down: Fault::Latency(200);
    no_call_fails_when_one_of_five_answers_unavailable: Fault::Error(Code::Unavailable);
    no_call_fails_when_one_of_five_answers_internal: Fault::Error(Code::Internal);
    no_call_fails_when_one_of_five_answers_unknown: Fault::Error(Code::Unknown);
}

/// The same for callers without time limits.
macro_rules! without_timeouts {
    ($($name:ident: $fault:expr;)*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() {
            assert_survives(without_timeouts, $fault, 5, 0..1).await;
        }
    )*};
}

without_timeouts! {
    no_call_without_a_limit_fails_when_one_of_five_dies: Fault::Dead;
    no_call_without_a_limit_fails_when_one_of_five_freezes: Fault::Frozen;
}

/// The same with a fault in three of six instances.
macro_rules! half {
    ($($name:ident: $fault:expr;)*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() {
            assert_survives(retry_safe, $fault, 6, 0..3).await;
        }
    )*};
}

half! {
    no_call_fails_when_half_of_six_die: Fault::Dead;
    no_call_fails_when_half_of_six_freeze: Fault::Frozen;
    no_call_fails_when_half_of_six_slow_down: Fault::Slow(300);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_call_fails_when_each_of_five_fails_in_turn() {
    let cluster = Cluster::start(1).await;
    let instances = Instance::registered(&cluster, "v1", 5).await;
    let client = Client::new(&cluster.endpoints()).unwrap();
    // The delay before a hedge. It is short, so that a call to a hung instance succeeds before the
    // next fault.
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
