//! Recovery from total data loss without a backup.
//!
//! Instances report their last known routes to the empty registry, and callers switch over to it.

use std::net::TcpListener;

use futures_util::future::try_join_all;
use tokio::time::timeout;
use trimtab_admin::AdminClient;
use trimtab_admin::change::{ChangeOptions, ServiceShift, ShiftTarget};
use trimtab_client::{Client, Registration};
use trimtab_proto::v1::{ChangeKind, GroupWeight, Instance, KnownRoute, RegisterRequest, Route};
use trimtab_tests::address::unused_address;
use trimtab_tests::cluster::{Cluster, address_of};
use trimtab_tests::eventually::{WAIT_TIMEOUT, eventually};

use super::actors::{instance, start_caller};
use super::{confirmed, switch};

/// Groups re-register in random order, so each service is an independent trial of that race.
const SERVICES: usize = 25;

/// Wipes the only replica's data and restarts it with the same configuration.
async fn lose_all_data(cluster: &mut Cluster) {
    cluster.stop(1).await;
    cluster.destroy(1);
    cluster.restart(1).await;
    cluster.wait_until_all_ready().await;
}

fn name(number: usize) -> String {
    format!("service{number}")
}

/// Returns the group that receives a service's traffic before the data loss.
fn live_group(number: usize) -> &'static str {
    if number.is_multiple_of(2) { "v1" } else { "v2" }
}

/// Registers one instance of each service, all from the same process.
async fn register_all(client: &Client, group: &str) -> Vec<Registration> {
    let address = address_of(group);
    let registered =
        (0..SERVICES).map(|number| client.register(name(number), group, &address).start());
    try_join_all(registered).await.expect("registered")
}

async fn instances(operator: &AdminClient) -> usize {
    let listed = operator.list_services().await;
    let services = listed.map(|listed| listed.services).unwrap_or_default();
    services
        .iter()
        .map(|service| service.instances as usize)
        .sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn dark_group_gets_no_weight_after_the_registry_lost_its_data() {
    let cluster = Cluster::start(1).await;
    let endpoints = cluster.endpoints();
    // Lose the data three times in a row, each as soon as all instances have registered.
    live_groups_keep_their_weight(cluster, &endpoints, 3).await;
}

/// Unresponsive endpoints stagger re-registration over the new registry's first 10 seconds.
#[tokio::test(flavor = "multi_thread")]
async fn dark_group_gets_no_weight_even_if_most_endpoints_hang() {
    let cluster = Cluster::start(1).await;
    let silent = [(); 4].map(|()| TcpListener::bind(unused_address()).expect("a free port"));
    let silent = silent
        .each_ref()
        .map(|listener| listener.local_addr().expect("bound"));
    let silent = silent.map(|address| address.to_string()).join(",");
    let endpoints = format!("{silent},{}", cluster.endpoints());
    live_groups_keep_their_weight(cluster, &endpoints, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reported_route_replaces_the_default_route_even_after_warmup() {
    let mut cluster = Cluster::start(1).await;
    cluster.register(1, "catalog", "v2", "b").await;
    // Restart to end the registry's warmup period.
    cluster.stop(1).await;
    cluster.restart(1).await;
    cluster.wait_until_all_ready().await;
    report_v1_route(&cluster).await;
    is_served_by_v1(&cluster).await;
}

/// Simulates two data losses. v2 registers first after both, while v1, which originally had the
/// traffic, only returns after the second.
#[tokio::test(flavor = "multi_thread")]
async fn reported_route_replaces_a_recovered_default_route() {
    let mut cluster = Cluster::start(1).await;
    let _second = instance(&cluster.endpoints(), "catalog", "v2", "b").await;
    lose_all_data(&mut cluster).await;
    let operator = cluster.operator();
    let one = |count: &usize| *count == 1;
    eventually(
        "v2 to register again",
        async || instances(&operator).await,
        one,
    )
    .await;
    report_v1_route(&cluster).await;
    is_served_by_v1(&cluster).await;
}

/// Registers an instance of v1 that reports a route from another cluster.
async fn report_v1_route(cluster: &Cluster) {
    let weight = GroupWeight {
        group: "v1".to_owned(),
        basis_points: 10_000,
    };
    let route = Route {
        weights: vec![weight],
        ..Route::default()
    };
    let request = RegisterRequest {
        service: "catalog".to_owned(),
        instance: Some(Instance {
            id: "a".to_owned(),
            group: "v1".to_owned(),
            address: address_of("a"),
            ..Instance::default()
        }),
        known_route: Some(KnownRoute {
            withdrawn_groups: Vec::new(),
            deployed_group: String::new(),
            rollback_weights: Vec::new(),
            baseline_capacity: None,
            service: "catalog".to_owned(),
            cluster_id: 7,
            revision: 900,
            route: Some(route),
            age: Some(prost_types::Duration {
                seconds: 3_600,
                nanos: 0,
            }),
            first_registration: None,
            rolled_back_groups: Vec::new(),
        }),
        ..RegisterRequest::default()
    };
    let registered = cluster.registration(1).register(request).await;
    registered.expect("registered");
}

async fn is_served_by_v1(cluster: &Cluster) {
    let view = cluster.operator().resolve("catalog", true).await;
    let weights = view.expect("known").route().weights_by_group();
    assert_eq!(weights, [("v1".to_owned(), 10_000)].into());
}

async fn live_groups_keep_their_weight(mut cluster: Cluster, endpoints: &str, losses: usize) {
    let client = || Client::new(endpoints).expect("valid");
    let (first, second) = (client(), client());
    let _first = register_all(&first, "v1").await;
    let _second = register_all(&second, "v2").await;
    // Instances learn their service's route from the keepalive stream.
    let streams = async || cluster.status(1).await[0].keepalive_streams;
    eventually("keepalives", streams, |streams| *streams >= 2).await;
    let operator = cluster.operator();
    let odd = (0..SERVICES).filter(|number| live_group(*number) == "v2");
    let to_v2 = |number| ServiceShift::new(name(number), ShiftTarget::SwitchTo("v2".to_owned()));
    let shifts: Vec<ServiceShift> = odd.map(to_v2).collect();
    let switched = operator.shift(&shifts, &ChangeOptions::default()).await;
    switched.expect("switched");

    for _ in 0..losses {
        lose_all_data(&mut cluster).await;
        let all = |count: &usize| *count == 2 * SERVICES;
        eventually(
            "all instances to register again",
            async || instances(&operator).await,
            all,
        )
        .await;
    }
    for number in 0..SERVICES {
        let view = operator.resolve(&name(number), true).await.expect("known");
        let weight = view.route().weight(live_group(number));
        assert_eq!(weight, 10_000, "{}: {:?}", name(number), view.route);
        let history = operator.history(&name(number), None).await.expect("known");
        assert_eq!(history.changes.len(), 1);
        assert_eq!(history.changes[0].kind(), ChangeKind::Recovered);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn callers_follow_a_registry_that_started_empty() {
    let mut cluster = Cluster::start(1).await;
    // Push the revision well above any that the new registry, starting from 1, will reach.
    for number in 0..50 {
        cluster.register(1, &name(number), "v1", "i").await;
    }
    let _first = instance(&cluster.endpoints(), "catalog", "v1", "a").await;
    let _second = instance(&cluster.endpoints(), "catalog", "v2", "b").await;
    let caller = start_caller(&cluster.endpoints(), "catalog").await;
    caller.wait_for_group("v1").await;

    lose_all_data(&mut cluster).await;
    let operator = cluster.operator();
    let both = |count: &usize| *count == 2;
    eventually(
        "both instances to register again",
        async || instances(&operator).await,
        both,
    )
    .await;
    let switched = switch(&operator, "v2").await;
    let followed = timeout(WAIT_TIMEOUT, confirmed(&operator, switched)).await;
    followed.expect("the caller follows the new registry");
    // A request sent before the switch may still be in flight.
    caller.wait_for_group("v2").await;
    let before = caller.served_by("v1");
    caller.wait_for_group("v2").await;
    assert_eq!(caller.served_by("v1"), before, "all calls go to v2");
    caller.stop_and_assert_no_failures().await;
}
