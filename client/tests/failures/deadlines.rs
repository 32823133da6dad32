//! Deadlines, hedging and retries with unresponsive instances.

use std::time::{Duration, Instant};

use tokio::time::timeout;
use tonic::{Code, Request, Status};
use trimtab_client::{Client, Deadline, PickInfo, RetryPolicy};
use trimtab_proto::demo::v1::GetItemRequest;
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::{WAIT_TIMEOUT, eventually};
use trimtab_tests::traffic::{Catalog, get};

use crate::instance::{Fault, Instance};

/// Starts two instances, the first of which never responds.
async fn one_stuck() -> (Cluster, Vec<Instance>, Client) {
    let cluster = Cluster::start(1).await;
    let instances = Instance::registered(&cluster, "v1", 2).await;
    let client = Client::new(&cluster.endpoints()).unwrap();
    instances[0].fail(Fault::Stuck);
    (cluster, instances, client)
}

/// Sends requests until one hits the stuck instance, and returns that request's latency.
async fn until_stuck(catalog: &Catalog, stuck: &Instance) -> Duration {
    loop {
        let (before, started) = (stuck.requests(), Instant::now());
        assert_eq!(get(catalog, 1).await.unwrap().instance_id, "v1-1");
        if stuck.requests() > before {
            return started.elapsed();
        }
    }
}

/// Returns whether the request timed out. tonic servers also enforce the deadline, so their
/// `CANCELLED` can arrive before the client's timer fires.
fn is_timeout(status: &Status) -> bool {
    matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled)
}

#[tokio::test(flavor = "multi_thread")]
async fn hedge_goes_to_another_instance_with_the_remaining_timeout() {
    const TOTAL: Duration = Duration::from_secs(9);
    const DELAY: Duration = Duration::from_secs(1);
    let (_cluster, instances, client) = one_stuck().await;
    let service = client.service("catalog").idempotent(true);
    let service = service
        .timeout(TOTAL)
        .hedge_after(DELAY)
        .connect()
        .await
        .unwrap();
    let took = until_stuck(&CatalogClient::new(service), &instances[0]).await;
    assert!(took >= DELAY, "{took:?}");
    let propagated = instances[1].remaining_timeout();
    assert!(
        propagated >= TOTAL.saturating_sub(took) && propagated <= TOTAL - DELAY,
        "{propagated:?} are left of {TOTAL:?} after {took:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn attempt_timeout_triggers_a_retry() {
    let (_cluster, instances, client) = one_stuck().await;
    let policy = RetryPolicy::default().attempt_timeout(Duration::from_millis(50));
    let service = client.service("catalog").idempotent(true).retry(policy);
    let catalog = CatalogClient::new(service.connect().await.unwrap());
    let took = until_stuck(&catalog, &instances[0]).await;
    assert!(took >= Duration::from_millis(50), "{took:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn hedge_goes_to_an_instance_that_connects_later() {
    let cluster = Cluster::start(1).await;
    let instances = Instance::registered(&cluster, "v1", 2).await;
    let client = Client::new(&cluster.endpoints()).unwrap();
    let service = client.service("catalog").idempotent(true);
    let service = service.hedge_after(Duration::from_millis(50));
    let catalog = CatalogClient::new(service.connect().await.unwrap());
    get(&catalog, 1).await.unwrap();
    instances[1].fail(Fault::Dead);
    while instances[1].is_connected() {
        tokio::task::yield_now().await;
    }
    instances[0].fail(Fault::Stuck);
    let heals = async {
        // Recover well after the 50 ms hedge delay.
        tokio::time::sleep(Duration::from_millis(300)).await;
        instances[1].heal();
    };
    let both = async { tokio::join!(get(&catalog, 1), heals) };
    let (served_by, ()) = timeout(WAIT_TIMEOUT, both).await.expect("a response");
    assert_eq!(served_by.unwrap().instance_id, "v1-1");
}

/// The client detects the frozen process by probing it with a second connection.
#[tokio::test(flavor = "multi_thread")]
async fn request_to_frozen_instance_fails_even_without_a_deadline() {
    let cluster = Cluster::start(1).await;
    let instances = Instance::registered(&cluster, "v1", 1).await;
    let client = Client::new(&cluster.endpoints()).unwrap();
    let catalog = CatalogClient::new(client.service("catalog").connect().await.unwrap());
    get(&catalog, 1).await.unwrap();
    instances[0].fail(Fault::Frozen);
    let ended = timeout(WAIT_TIMEOUT, get(&catalog, 1)).await;
    let status = ended.expect("no hang").unwrap_err();
    assert_eq!(status.code(), Code::Unavailable, "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn original_attempt_can_win_against_its_hedge() {
    let cluster = Cluster::start(1).await;
    let instances = Instance::registered(&cluster, "v1", 2).await;
    let client = Client::new(&cluster.endpoints()).unwrap();
    for instance in &instances {
        instance.fail(Fault::Stuck);
    }
    let service = client.service("catalog").idempotent(true);
    let service = service
        .timeout(WAIT_TIMEOUT)
        .hedge_after(Duration::from_millis(50));
    let mut catalog = CatalogClient::new(service.connect().await.unwrap());
    let call = async move { catalog.get_item(GetItemRequest { item_id: 1 }).await };
    let call = tokio::spawn(call);
    let requested = async || -> Vec<u64> { instances.iter().map(Instance::requests).collect() };
    eventually("a call to each instance", requested, |requests| {
        *requests == [1, 1]
    })
    .await;
    // The first attempt was sent earlier, so it carried the longer timeout.
    let first = if instances[0].remaining_timeout() > instances[1].remaining_timeout() {
        &instances[0]
    } else {
        &instances[1]
    };
    first.heal();
    let response = timeout(WAIT_TIMEOUT, call).await.expect("a response");
    let response = response.unwrap().unwrap();
    assert!(response.extensions().get::<PickInfo>().is_some());
    assert_eq!(response.into_inner().instance_id, first.id);
}

#[tokio::test(flavor = "multi_thread")]
async fn non_idempotent_request_times_out_without_a_retry() {
    let (_cluster, instances, client) = one_stuck().await;
    instances[1].fail(Fault::Stuck);
    let mut catalog = CatalogClient::new(client.service("catalog").connect().await.unwrap());
    let deadline = Deadline::after(Duration::from_millis(300));
    let mut request = Request::new(GetItemRequest { item_id: 1 });
    request.extensions_mut().insert(deadline);
    let started = Instant::now();
    let status = catalog.get_item(request).await.unwrap_err();
    let took = started.elapsed();
    assert!(is_timeout(&status), "{status}");
    assert!(took >= Duration::from_millis(290), "{took:?}");
    let requests: u64 = instances.iter().map(Instance::requests).sum();
    assert_eq!(requests, 1);
}
