//! Which endpoints a caller connects to, and when.

use std::num::NonZeroU32;

use trimtab_admin::change::{ChangeOptions, ServiceShift, ShiftTarget};
use trimtab_client::Client;
use trimtab_client::policy::Policy;
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::eventually;
use trimtab_tests::traffic::{Traffic, get};

use crate::instance::{Fault, Instance};
use crate::resilience::retry_safe;

async fn shift(cluster: &Cluster, shift: ServiceShift) {
    let operator = cluster.operator();
    let shifted = operator.shift(&[shift], &ChangeOptions::default()).await;
    shifted.expect("shifted");
}

#[tokio::test(flavor = "multi_thread")]
async fn caller_connects_to_a_new_group_before_it_receives_traffic() {
    let cluster = Cluster::start(1).await;
    let _old = Instance::registered(&cluster, "v1", 2).await;
    let client = Client::new(&cluster.endpoints()).unwrap();
    let catalog = CatalogClient::new(client.service("catalog").connect().await.unwrap());
    get(&catalog, 1).await.unwrap();
    let new = Instance::registered(&cluster, "v2", 2).await;
    eventually(
        "connections to the dark group",
        async || new.iter().map(Instance::connections).collect::<Vec<_>>(),
        |connections| *connections == [1, 1],
    )
    .await;
    let target = ShiftTarget::SwitchTo("v2".to_owned());
    shift(&cluster, ServiceShift::new("catalog", target)).await;
    while get(&catalog, 1).await.unwrap().group != "v2" {}
    for item_id in 0..50 {
        get(&catalog, item_id).await.unwrap();
    }
    let connections: Vec<u64> = new.iter().map(Instance::connections).collect();
    assert_eq!(connections, [1, 1], "requests should reuse the connections");
}

#[tokio::test(flavor = "multi_thread")]
async fn caller_keeps_its_subset_and_replaces_instances_that_are_down() {
    let cluster = Cluster::start(1).await;
    let instances = Instance::registered(&cluster, "v1", 8).await;
    let mut subsets = ServiceShift::new("catalog", ShiftTarget::Keep);
    let mut policy = Policy::default();
    policy.subset_size = NonZeroU32::new(3);
    subsets.policy = Some(policy);
    shift(&cluster, subsets).await;
    let client = Client::new(&cluster.endpoints()).unwrap();
    let traffic = Traffic::start(&retry_safe(&client).await, 4);
    traffic.wait_for_progress(200).await;
    let connected = async || -> Vec<usize> {
        let connected = |n: &usize| instances[*n].is_connected();
        (0..instances.len()).filter(connected).collect()
    };
    let subset = connected().await;
    assert_eq!(subset.len(), 3, "{subset:?}");

    let lost = subset[0];
    instances[lost].fail(Fault::Dead);
    let other_counts = |connected: &Vec<usize>| connected.len() == 3 && !connected.contains(&lost);
    let filled = eventually("another instance in the subset", connected, other_counts).await;
    assert!(subset[1..].iter().all(|stays| filled.contains(stays)));
    traffic.wait_for_progress(200).await;

    instances[lost].heal();
    eventually("the first subset", connected, |now| *now == subset).await;
    let (requests, failures) = traffic.end().await;
    assert!(failures.is_empty(), "of {requests}: {:?}", failures.first());
}
