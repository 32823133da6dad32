//! Retries and traffic share when every canary instance is failing.

use std::collections::BTreeMap;

use tonic::Code;
use trimtab_admin::change::{ChangeOptions, ServiceShift, ShiftTarget};
use trimtab_client::{Balancer, Client};
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::eventually;
use trimtab_tests::traffic::get;

use crate::instance::{Fault, Instance};
use crate::resilience::retry_safe;

/// The canary's weight, in basis points.
const SHARE: u32 = 1_000;

/// Number of requests sent before the canary starts.
const BEFORE: u64 = 1;

struct Fixture {
    cluster: Cluster,
    old: Vec<Instance>,
    canary: Vec<Instance>,
    client: Client,
}

/// Starts three healthy v1 instances and a v2 canary whose instances all have `fault`.
async fn failing_canary(instances: usize, fault: Fault) -> Fixture {
    let cluster = Cluster::start(1).await;
    let old = Instance::registered(&cluster, "v1", 3).await;
    let client = Client::new(&cluster.endpoints()).unwrap();
    let catalog = CatalogClient::new(client.service("catalog").connect().await.unwrap());
    for item_id in 0..BEFORE {
        get(&catalog, item_id).await.unwrap();
    }
    let canary = Instance::registered(&cluster, "v2", instances).await;
    eventually(
        "connections to the canary",
        async || canary.iter().map(Instance::connections).sum::<u64>(),
        |connections| *connections >= instances as u64,
    )
    .await;
    let weights = BTreeMap::from([("v1".to_owned(), 10_000 - SHARE), ("v2".to_owned(), SHARE)]);
    let shift = ServiceShift::new("catalog", ShiftTarget::Weights(weights));
    let operator = cluster.operator();
    let shifted = operator.shift(&[shift], &ChangeOptions::default()).await;
    let revision = shifted.unwrap().revision;
    let balancer = client.service("catalog").connect().await.unwrap();
    eventually(
        "the new weights to take effect",
        async || balancer.revision(),
        |used| *used >= revision,
    )
    .await;
    for instance in &canary {
        instance.fail(fault);
    }
    Fixture {
        cluster,
        old,
        canary,
        client,
    }
}

fn share_of(balancer: &Balancer, group: &str) -> f64 {
    let explanation = balancer.explain();
    let mut groups = explanation.groups.into_iter();
    groups
        .find(|explained| explained.name == group)
        .unwrap()
        .share
}

async fn no_retry_safe_request_fails(instances: usize) {
    let fixture = failing_canary(instances, Fault::Error(Code::Internal)).await;
    let catalog = retry_safe(&fixture.client).await;
    for item_id in 0..1_000 {
        let response = get(&catalog, item_id).await.unwrap();
        assert_eq!(response.group, "v1");
    }
    // The canary still gets its full share of first attempts, and v1 serves the retries.
    let canary_count: u64 = fixture.canary.iter().map(Instance::requests).sum();
    let old_count: u64 = fixture.old.iter().map(Instance::requests).sum();
    assert_eq!(old_count, 1_000 + BEFORE);
    assert!(canary_count >= 99, "{canary_count}");
    drop(fixture.cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn idempotent_requests_succeed_when_the_only_canary_instance_fails() {
    no_retry_safe_request_fails(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn idempotent_requests_succeed_when_all_canary_instances_fail() {
    no_retry_safe_request_fails(4).await;
}

/// Ejecting the canary's only instance would override its weight and hide the failures.
#[tokio::test(flavor = "multi_thread")]
async fn failing_single_instance_canary_keeps_its_share() {
    let fixture = failing_canary(1, Fault::Error(Code::Internal)).await;
    let balancer = fixture.client.service("catalog").connect().await.unwrap();
    let catalog = CatalogClient::new(balancer.clone());
    let mut failed = 0_i32;
    for item_id in 0..1_000 {
        failed += i32::from(get(&catalog, item_id).await.is_err());
    }
    assert!(
        (99..=101).contains(&failed),
        "{failed} of 1,000 requests failed"
    );
    assert_eq!(fixture.canary[0].requests(), failed as u64);
    assert_eq!(share_of(&balancer, "v2"), 10.0);
    let canary = &balancer.explain().groups[1].instances[0];
    assert!(!canary.ejected);
    assert!(canary.consecutive_failures >= 99, "{canary:?}");
}
