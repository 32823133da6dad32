//! End-to-end load balancing with the client crate: weights, dead instances and registry outages.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use trimtab_admin::change::{Adjustment, ChangeOptions, Teardown, TeardownTarget};
use trimtab_client::{Balancer, Client, PickInfo, PickedEndpoint};
use trimtab_proto::demo::v1::GetItemRequest;
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::{eventually, until};
use trimtab_tests::instance::Instance;
use trimtab_tests::traffic::Traffic;

/// Starts and registers the given number of instances for each group, in order.
async fn instances(cluster: &Cluster, groups: &[(&str, usize)]) -> Vec<(String, Instance)> {
    let mut started = Vec::new();
    for (group, count) in groups {
        for number in 0..*count {
            let id = format!("{group}-{number}");
            let instance = Instance::start(group, &id);
            cluster
                .register_at(1, "catalog", group, &id, &instance.address())
                .await;
            started.push((id, instance));
        }
    }
    started
}

/// Response counts, keyed by the view revision used for the pick and then by group.
type Counts = BTreeMap<u64, BTreeMap<String, u64>>;

async fn call(client: &mut CatalogClient<Balancer>, counts: &mut Counts) {
    let request = GetItemRequest { item_id: 7 };
    let response = client.get_item(request).await.expect("no request fails");
    let picked = response
        .extensions()
        .get::<PickInfo>()
        .expect("the response has the pick info");
    assert_eq!(*picked.group, response.get_ref().group);
    let groups = counts.entry(picked.revision).or_default();
    *groups.entry(picked.group.to_string()).or_default() += 1;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_caller_matches_the_weights_to_within_a_few_requests() {
    let cluster = Cluster::start(1).await;
    let _instances = instances(&cluster, &[("v1", 5), ("v2", 1), ("v3", 2)]).await;
    let stop = Arc::new(AtomicBool::new(false));
    let made = [(); 3].map(|()| Arc::new(AtomicU64::new(0)));
    let mut callers = Vec::new();
    for made in made.clone() {
        let client = Client::new(&cluster.endpoints()).expect("valid");
        let balancer = client.service("catalog").connect().await.expect("known");
        let stop = Arc::clone(&stop);
        callers.push(tokio::spawn(async move {
            let mut client = CatalogClient::new(balancer);
            let mut counts = Counts::new();
            while !stop.load(Ordering::Relaxed) {
                call(&mut client, &mut counts).await;
                made.fetch_add(1, Ordering::Relaxed);
            }
            counts
        }));
    }
    let mut routes = BTreeMap::new();
    let plans: [&[(&str, u32)]; 5] = [
        &[("v1", 10_000)],
        &[("v1", 9_999), ("v2", 1)],
        &[("v1", 7_000), ("v2", 500), ("v3", 2_500)],
        &[("v2", 3_333), ("v3", 6_667)],
        &[("v3", 10_000)],
    ];
    for weights in plans {
        let revision = cluster.shift("catalog", weights).await;
        routes.insert(revision, weights);
        let count = || made.each_ref().map(|made| made.load(Ordering::Relaxed));
        let before = count();
        until("100 more requests from each caller", || {
            (count().iter().zip(before)).all(|(now, before)| *now > before + 100)
        })
        .await;
    }
    stop.store(true, Ordering::Relaxed);
    for caller in callers {
        let counts = caller.await.expect("no request failed");
        let mut checked = 0;
        for (revision, groups) in counts {
            // v1 registered first, so it receives all traffic until the first shift.
            let first: &[(&str, u32)] = &[("v1", 10_000)];
            let weights = routes.get(&revision).copied().unwrap_or(first);
            let run: u64 = groups.values().sum();
            for group in ["v1", "v2", "v3"] {
                let weight = weights
                    .iter()
                    .find(|(name, _)| *name == group)
                    .map_or(0, |(_, weight)| u64::from(*weight));
                let got = groups.get(group).copied().unwrap_or(0);
                let error = (got * 10_000).abs_diff(run * weight);
                let allowed = match weight {
                    0 => 0,
                    _ => 20_000 * (weights.len() as u64 - 1).max(1),
                };
                assert!(
                    error <= allowed,
                    "{group} got {got} of {run} calls at weight {weight}"
                );
            }
            checked += run;
        }
        assert!(checked > 100, "only {checked} calls were made");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn idempotent_requests_succeed_as_instances_are_killed() {
    let cluster = Cluster::start(1).await;
    let mut instances = instances(&cluster, &[("v1", 4)]).await;
    let client = Client::new(&cluster.endpoints()).expect("valid");
    let balancer = client
        .service("catalog")
        .idempotent(true)
        .connect()
        .await
        .expect("known");
    let stop = Arc::new(AtomicBool::new(false));
    let mut callers = Vec::new();
    for _ in 0..8 {
        let (balancer, stop) = (balancer.clone(), Arc::clone(&stop));
        callers.push(tokio::spawn(async move {
            let mut client = CatalogClient::new(balancer);
            let mut counts = Counts::new();
            while !stop.load(Ordering::Relaxed) {
                call(&mut client, &mut counts).await;
            }
        }));
    }
    let (_, survivor) = instances.remove(0);
    for (id, mut instance) in instances {
        eventually(
            &format!("{id} to be called"),
            async || instance.requests(),
            |requests| *requests > 0,
        )
        .await;
        instance.kill();
        let seen = survivor.requests();
        eventually(
            "traffic to continue",
            async || survivor.requests(),
            |requests| *requests > seen + 50,
        )
        .await;
    }
    stop.store(true, Ordering::Relaxed);
    for caller in callers {
        caller.await.expect("no request failed");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn traffic_survives_a_registry_outage_and_follows_later_changes() {
    let mut cluster = Cluster::start(3).await;
    let _instances = instances(&cluster, &[("v1", 2), ("v2", 2)]).await;
    let client = Client::new(&cluster.endpoints()).expect("valid");
    let mut caller = CatalogClient::new(client.service("catalog").connect().await.expect("known"));
    for id in cluster.running() {
        cluster.stop(id).await;
    }
    let mut counts = Counts::new();
    for _ in 0..500 {
        call(&mut caller, &mut counts).await;
    }
    let groups: Vec<&String> = counts.values().flat_map(BTreeMap::keys).collect();
    assert_eq!(groups, ["v1"]);

    for id in 1..=3 {
        cluster.restart(id).await;
    }
    cluster.wait_until_all_ready().await;
    let status = async || {
        cluster
            .operator()
            .describe("catalog")
            .await
            .expect("described")
    };
    eventually("the caller to connect again", status, |status| {
        status.callers == 1
    })
    .await;
    let revision = cluster.shift("catalog", &[("v2", 10_000)]).await;
    let mut counts = Counts::new();
    for _ in 0..500 {
        call(&mut caller, &mut counts).await;
    }
    let expected = BTreeMap::from([("v2".to_owned(), 500)]);
    assert_eq!(counts, Counts::from([(revision, expected)]));
}

#[tokio::test(flavor = "multi_thread")]
async fn drained_instance_receives_no_traffic_after_all_acks() {
    let cluster = Cluster::start(1).await;
    let instances = instances(&cluster, &[("v1", 3)]).await;
    let client = Client::new(&cluster.endpoints()).expect("valid");
    let balancer = client.service("catalog").connect().await.expect("known");
    let mut caller = CatalogClient::new(balancer.clone());
    let mut counts = Counts::new();
    for _ in 0..60 {
        call(&mut caller, &mut counts).await;
    }
    cluster
        .adjust("catalog", &instances[0].0, Adjustment::Drain(None))
        .await;
    let before = instances[0].1.requests();
    assert!(before > 0);
    for _ in 0..200 {
        call(&mut caller, &mut counts).await;
    }
    assert_eq!(instances[0].1.requests(), before);
    cluster
        .adjust("catalog", &instances[0].0, Adjustment::Undrain)
        .await;
    // The picker only uses connected endpoints, so allow time to reconnect.
    let picker = client.picker("catalog").connect().await;
    let picker = picker.expect("known");
    let pick = async || picker.pick().await.expect("an instance");
    let is_back = |picked: &PickedEndpoint| picked.instance_id() == instances[0].0;
    let picked = eventually("the instance to receive traffic again", pick, is_back).await;
    picked.success();
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_survives_an_election() {
    let mut cluster = Cluster::start(3).await;
    let instances = instances(&cluster, &[("v1", 2)]).await;
    let client = Client::new(&cluster.endpoints()).expect("valid");
    let balancer = client.service("catalog").connect().await.expect("known");
    let traffic = Traffic::start(&CatalogClient::new(balancer), 4);
    cluster
        .adjust("catalog", "v1-0", Adjustment::Drain(None))
        .await;
    // Let requests sent before the drain complete.
    traffic.wait_for_progress(10).await;
    let before = instances[0].1.requests();

    let leader = cluster.leader().await;
    cluster.stop(leader).await;
    cluster.leader().await;
    traffic.wait_for_progress(1_000).await;
    assert_eq!(instances[0].1.requests(), before);
    traffic.stop_and_assert_no_failures().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn in_flight_request_blocks_teardown_across_replica_failover() {
    let mut cluster = Cluster::start(3).await;
    let _instances = instances(&cluster, &[("v1", 1), ("v2", 1)]).await;
    let client = Client::new(&cluster.endpoints()).expect("valid");
    let picker = client.picker("catalog").connect().await;
    let picker = picker.expect("known");
    let call = picker.pick().await.expect("an available instance");
    cluster.shift("catalog", &[("v2", 10_000)]).await;
    let statuses = cluster.status(1).await;
    let through = statuses.iter().find(|replica| replica.callers > 0);
    cluster.stop(through.expect("it is connected").id).await;

    let mut teardown = Teardown::new("catalog", TeardownTarget::Group("v1".to_owned()));
    teardown.idle_for = Some(Duration::ZERO);
    let operator = cluster.operator();
    let options = ChangeOptions::default();
    eventually(
        "the call to be reported as in flight",
        async || {
            let result = operator.teardown(&teardown, &options).await;
            result.expect_err("a call is in flight").to_string()
        },
        |rejected| rejected.contains("1 request in flight from 1 caller"),
    )
    .await;
    call.success();
    eventually(
        "no call to be in flight",
        async || operator.teardown(&teardown, &options).await,
        Result::is_ok,
    )
    .await
    .expect("torn down");
}
