//! Aggregation of reported latencies into percentiles.

use std::time::Duration;

use tonic::Code;
use trimtab_client::Client;
use trimtab_proto::latency::{BUCKETS, Latencies};
use trimtab_proto::v1::watch_request::Kind as RequestKind;
use trimtab_proto::v1::{GroupLoad, LoadReports};
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::eventually;
use trimtab_tests::instance::Instance;
use trimtab_tests::watch_stream::Watch;

fn report(latency_buckets: Vec<u32>, errors: u64) -> RequestKind {
    RequestKind::LoadReports(LoadReports {
        loads: vec![GroupLoad {
            service: "catalog".to_owned(),
            group: "v1".to_owned(),
            requests: latency_buckets.iter().map(|count| u64::from(*count)).sum(),
            errors,
            latency_buckets,
            ..GroupLoad::default()
        }],
    })
}

fn requests(count: usize, took: Duration) -> Vec<u32> {
    let mut latencies = Latencies::default();
    (0..count).for_each(|_| latencies.record(took));
    latencies.to_counts()
}

/// A fast caller and a slow caller report to different replicas, and the percentiles reflect both.
#[tokio::test(flavor = "multi_thread")]
async fn latencies_are_merged_over_callers_and_replicas() {
    let cluster = Cluster::start(3).await;
    cluster.register(1, "catalog", "v1", "a").await;
    let (fast, slow) = (Duration::from_millis(2), Duration::from_millis(300));
    let loads = [(2, 97, fast, 0), (3, 3, slow, 3)];
    let mut watches = Vec::new();
    for (replica, count, took, errors) in loads {
        let mut watch = Watch::open(&cluster, replica, &format!("w{replica}")).await;
        watch.follow("catalog", 1).await;
        watch.send(report(requests(count, took), errors)).await;
        watches.push(watch);
    }
    let operator = cluster.operator();
    let status = eventually(
        "both reports",
        async || operator.describe("catalog").await.expect("described"),
        |status| {
            status
                .group("v1")
                .is_some_and(|group| group.requests == 100)
        },
    )
    .await;
    let group = status.group("v1").expect("a group");
    assert_eq!(group.errors, 3);
    let near = |reported: Option<Duration>, true_one: Duration| {
        let ratio = reported.expect("a latency").as_secs_f64() / true_one.as_secs_f64();
        assert!((0.5..1.5).contains(&ratio), "{reported:?} for {true_one:?}");
    };
    near(group.latency_p50(), fast);
    near(group.latency_p99(), slow);
}

#[tokio::test(flavor = "multi_thread")]
async fn histogram_with_too_many_buckets_is_rejected() {
    let cluster = Cluster::start(1).await;
    cluster.register(1, "catalog", "v1", "a").await;
    let mut watch = Watch::open(&cluster, 1, "w").await;
    watch.subscribe("catalog", None).await;
    watch.next_view().await;
    watch.send(report(vec![1; BUCKETS + 1], 0)).await;
    let rejected = watch.next_result().await.expect_err("too many");
    assert_eq!(rejected.code(), Code::InvalidArgument);
    let message =
        "load_reports.loads.latency_buckets must have at most 62 counts (got \"63 counts\")";
    assert!(rejected.message().contains(message), "{rejected:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn client_crate_reports_latencies_and_failures() {
    const REQUESTS: u64 = 20;
    const FAILED: u64 = 2;
    let took = Duration::from_millis(60);
    let cluster = Cluster::start(1).await;
    let instance = Instance::start("v1", "a");
    cluster
        .register_at(1, "catalog", "v1", "a", &instance.address())
        .await;
    let client = Client::new(&cluster.endpoints()).expect("valid");
    let picker = client.picker("catalog").connect().await.expect("known");
    let requests = (0..REQUESTS).map(|number| {
        let picker = picker.clone();
        tokio::spawn(async move {
            let picked = picker.pick().await.expect("an instance");
            tokio::time::sleep(took).await;
            if number < FAILED {
                picked.failure()
            } else {
                picked.success()
            }
        })
    });
    for call in requests.collect::<Vec<_>>() {
        call.await.expect("ended");
    }
    let operator = cluster.operator();
    let status = eventually(
        "the load report",
        async || operator.describe("catalog").await.expect("described"),
        |status| {
            status
                .group("v1")
                .is_some_and(|group| group.requests == REQUESTS)
        },
    )
    .await;
    let group = status.group("v1").expect("a group");
    assert_eq!(group.errors, FAILED);
    // Allow for histogram resolution: a bucket's upper bound can be 1.5 times its lower bound.
    let (p50, p99) = (group.latency_p50(), group.latency_p99());
    assert!(p50 >= Some(took * 2 / 3), "{p50:?}");
    assert!(p99 >= p50, "{p99:?}");
}
