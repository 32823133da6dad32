//! Outlier detection: ejection, its limits and recovery.

use std::time::{Duration, Instant};

use tokio::time::timeout;
use tonic::{Code, Request};
use trimtab_admin::change::{ChangeOptions, ServiceShift, ShiftTarget};
use trimtab_client::policy::{Balancing, OutlierPolicy, Policy};
use trimtab_client::{Client, Deadline};
use trimtab_proto::demo::v1::GetItemRequest;
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::{WAIT_TIMEOUT, eventually};
use trimtab_tests::traffic::{Catalog, Traffic, get};

use crate::instance::{Fault, Instance};
use crate::resilience::retry_safe;

/// Returns a policy whose ejections outlast the test, even on a slow machine.
fn long_ejection() -> OutlierPolicy {
    let mut outliers = OutlierPolicy::default();
    outliers.base_ejection = Duration::from_secs(600);
    outliers
}

async fn set(cluster: &Cluster, outliers: OutlierPolicy) {
    let mut policy = Policy::default();
    policy.outliers = outliers;
    set_policy(cluster, policy).await;
}

async fn set_policy(cluster: &Cluster, policy: Policy) {
    let mut shift = ServiceShift::new("catalog", ShiftTarget::Keep);
    shift.policy = Some(policy);
    let operator = cluster.operator();
    let set = operator.shift(&[shift], &ChangeOptions::default()).await;
    set.expect("set");
}

/// Returns a client that doesn't retry, so every failure is visible.
async fn plain(client: &Client) -> Catalog {
    CatalogClient::new(client.service("catalog").connect().await.unwrap())
}

/// Sends requests until `instance` has received at least 5 in total but none of the last 500.
/// Returns the number of failures.
async fn wait_for_ejection(catalog: &Catalog, instance: &Instance) -> u64 {
    let started = Instant::now();
    let (initial, mut failed) = (instance.requests(), 0);
    loop {
        let before = instance.requests();
        for item_id in 0..500 {
            failed += u64::from(get(catalog, item_id).await.is_err());
        }
        let after = instance.requests();
        if after == before && after >= initial + 5 {
            return failed;
        }
        let patient = started.elapsed() < WAIT_TIMEOUT;
        assert!(
            patient,
            "not ejected after {after} requests, {failed} failures"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn instance_is_ejected_after_five_consecutive_failures() {
    let cluster = Cluster::start(1).await;
    let instances = Instance::registered(&cluster, "v1", 5).await;
    set(&cluster, long_ejection()).await;
    let client = Client::new(&cluster.endpoints()).unwrap();
    let catalog = plain(&client).await;
    for item_id in 0..50 {
        get(&catalog, item_id).await.unwrap();
    }
    instances[0].fail(Fault::Error(Code::Internal));
    let failed = wait_for_ejection(&catalog, &instances[0]).await;
    assert!((5..=10).contains(&failed), "{failed} requests failed");
}

/// Hangs one of three instances and repeats `call`, which must time out, until it's ejected.
async fn assert_ejected_on_hang(call: impl AsyncFn(Catalog)) {
    let cluster = Cluster::start(1).await;
    let instances = Instance::registered(&cluster, "v1", 3).await;
    // Least-loaded balancing would steer most requests away from the hung instance.
    let mut round_robin = Policy::default();
    round_robin.balancing = Balancing::RoundRobin;
    set_policy(&cluster, round_robin).await;
    let client = Client::new(&cluster.endpoints()).unwrap();
    let balancer = client.service("catalog").connect().await.unwrap();
    let catalog = CatalogClient::new(balancer.clone());
    for item_id in 0..30 {
        get(&catalog, item_id).await.unwrap();
    }
    instances[0].fail(Fault::Stuck);
    let stuck = || {
        let groups = balancer.explain().groups;
        let mut all = groups.into_iter().flat_map(|group| group.instances);
        all.find(|instance| *instance.id == *instances[0].id)
            .expect("listed")
    };
    let before = instances[0].requests();
    let requests = async {
        while stuck().consecutive_failures < 5 && !stuck().ejected {
            call(catalog.clone()).await;
        }
    };
    timeout(WAIT_TIMEOUT, requests)
        .await
        .expect("five failures");
    // Outlier detection ejects the instance shortly after its last failure.
    eventually(
        "the instance to be ejected",
        async || stuck().ejected,
        |ejected| *ejected,
    )
    .await;
    assert_eq!(instances[0].requests() - before, 5);
}

const LIMIT: Duration = Duration::from_millis(200);

/// How long callers wait before canceling a request. Cancellation only counts as a failure after 8
/// times the usual latency, which this exceeds even on a busy machine.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

#[tokio::test(flavor = "multi_thread")]
async fn hanging_instance_is_ejected_when_requests_time_out() {
    assert_ejected_on_hang(async |mut catalog| {
        let mut request = Request::new(GetItemRequest { item_id: 1 });
        request.extensions_mut().insert(Deadline::after(LIMIT));
        let _ = catalog.get_item(request).await;
    })
    .await;
}

/// The server honors `grpc-timeout` too, and fails the request with `CANCELLED`.
#[tokio::test(flavor = "multi_thread")]
async fn hanging_instance_is_ejected_when_its_server_enforces_the_deadline() {
    assert_ejected_on_hang(async |mut catalog| {
        let mut request = Request::new(GetItemRequest { item_id: 1 });
        request.set_timeout(LIMIT);
        let _ = catalog.get_item(request).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hanging_instance_is_ejected_when_requests_are_canceled() {
    assert_ejected_on_hang(async |catalog| {
        let _ = timeout(REQUEST_TIMEOUT, get(&catalog, 1)).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn recovered_instance_gets_requests_again() {
    let cluster = Cluster::start(1).await;
    let instances = Instance::registered(&cluster, "v1", 5).await;
    let mut brief = OutlierPolicy::default();
    brief.base_ejection = Duration::from_millis(500);
    set(&cluster, brief).await;
    let client = Client::new(&cluster.endpoints()).unwrap();
    let balancer = client.service("catalog").connect().await.unwrap();
    let catalog = CatalogClient::new(balancer.clone());
    instances[0].fail(Fault::Error(Code::Unavailable));
    // Use `explain`, since request counts could miss such a short ejection on a slow machine.
    let ejection = async {
        while !balancer.explain().groups[0]
            .instances
            .iter()
            .any(|instance| instance.ejected)
        {
            let _ = get(&catalog, 1).await;
        }
    };
    timeout(WAIT_TIMEOUT, ejection).await.expect("an ejection");
    instances[0].heal();
    let (before, started) = (instances[0].requests(), Instant::now());
    while instances[0].requests() == before {
        get(&catalog, 1).await.unwrap();
        assert!(
            started.elapsed() < WAIT_TIMEOUT,
            "the instance receives no traffic"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_succeed_when_failures_reach_the_ejection_limit() {
    let cluster = Cluster::start(1).await;
    let instances = Instance::registered(&cluster, "v1", 6).await;
    let mut half = long_ejection();
    half.max_ejected_percent = 50;
    // Least-loaded balancing could avoid an instance before it fails enough to be ejected.
    let mut policy = Policy::default();
    policy.outliers = half;
    policy.balancing = Balancing::RoundRobin;
    set_policy(&cluster, policy).await;
    let client = Client::new(&cluster.endpoints()).unwrap();
    let traffic = Traffic::start(&retry_safe(&client).await, 8);
    traffic.wait_for_progress(500).await;
    // Stagger the failures. With three at once, a request could use up all three of its attempts.
    for instance in &instances[..3] {
        instance.fail(Fault::Error(Code::Internal));
        traffic.wait_for_progress(1_000).await;
    }
    let before: u64 = instances[..3].iter().map(Instance::requests).sum();
    traffic.wait_for_progress(1_000).await;
    let after: u64 = instances[..3].iter().map(Instance::requests).sum();
    assert_eq!(before, after, "the three instances are ejected");
    let (requests, failures) = traffic.end().await;
    assert!(failures.is_empty(), "of {requests}: {:?}", failures.first());
}

#[tokio::test(flavor = "multi_thread")]
async fn group_still_receives_traffic_when_all_its_instances_fail() {
    let cluster = Cluster::start(1).await;
    let instances = Instance::registered(&cluster, "v1", 4).await;
    let mut all = OutlierPolicy::default();
    all.max_ejected_percent = 100;
    set(&cluster, all).await;
    let client = Client::new(&cluster.endpoints()).unwrap();
    let catalog = plain(&client).await;
    for instance in &instances {
        instance.fail(Fault::Error(Code::Internal));
    }
    for item_id in 0..200 {
        let status = get(&catalog, item_id).await.unwrap_err();
        assert_eq!(status.code(), Code::Internal, "{status}");
    }
    for instance in &instances {
        instance.heal();
    }
    let before: Vec<u64> = instances.iter().map(Instance::requests).collect();
    let started = Instant::now();
    while instances
        .iter()
        .zip(&before)
        .any(|(instance, before)| instance.requests() == *before)
    {
        get(&catalog, 1).await.unwrap();
        assert!(
            started.elapsed() < WAIT_TIMEOUT,
            "an instance receives no traffic"
        );
    }
}
