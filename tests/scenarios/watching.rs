//! Watching, resuming and acknowledging views with a raw gRPC client.

use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use trimtab_admin::change::{ChangeOptions, ServiceShift, ShiftTarget, Teardown, TeardownTarget};
use trimtab_proto::v1::watch_request::Kind as RequestKind;
use trimtab_proto::v1::watch_response::Kind as ResponseKind;
use trimtab_proto::v1::{AcksRequest, GroupLoad, LoadReports, Subscribe, ViewUpdate, WatchRequest};
use trimtab_server::callers::connected::RECONNECT_GRACE;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::{WAIT_TIMEOUT, eventually};
use trimtab_tests::watch_stream::Watch;

async fn switch(cluster: &Cluster, service: &str, group: &str) -> u64 {
    let shift = ServiceShift::new(service, ShiftTarget::SwitchTo(group.to_owned()));
    let outcome = cluster
        .operator()
        .shift(&[shift], &ChangeOptions::default())
        .await;
    outcome.expect("switched").revision
}

#[tokio::test(flavor = "multi_thread")]
async fn shift_reaches_callers_on_every_replica_atomically() {
    let cluster = Cluster::start(3).await;
    cluster.register(1, "catalog", "v1", "a").await;
    cluster.register(1, "catalog", "v2", "b").await;
    let mut watches = Vec::new();
    for id in cluster.running() {
        let mut watch = Watch::open(&cluster, id, &format!("w{id}")).await;
        watch.follow("catalog", 2).await;
        watches.push(watch);
    }
    let revision = switch(&cluster, "catalog", "v2").await;
    for watch in &mut watches {
        let (_, view) = watch.next_view().await;
        assert_eq!((view.revision, view.route_revision), (revision, revision));
        let route = view.route.expect("a route");
        assert_eq!(route.weights.len(), 1);
        assert_eq!(route.weights[0].group, "v2");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ack_of_a_revision_that_was_not_sent_is_ignored() {
    let cluster = Cluster::start(1).await;
    cluster.register(1, "catalog", "v1", "a").await;
    cluster.register(1, "catalog", "v2", "b").await;
    let mut watch = Watch::open(&cluster, 1, "w").await;
    let view = watch.follow("catalog", 2).await;
    watch.ack("catalog", u64::MAX).await;
    watch.ack("catalog", view.revision).await;
    let revision = switch(&cluster, "catalog", "v2").await;
    let description = async || cluster.operator().describe("catalog").await.expect("known");
    let status = description().await;
    assert_eq!((status.callers, status.callers_confirmed), (1, 0));
    watch.next_view().await;
    watch.ack("catalog", revision).await;
    eventually("the ack", description, |status| {
        status.callers_confirmed == 1
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_newly_created_registry_announces_a_warmup_period() {
    let mut cluster = Cluster::start(1).await;
    let (_, founded) = Watch::open_with_welcome(&cluster, 1, "w").await;
    let warmup_remaining = founded.warmup_remaining.expect("it is new");
    assert!(warmup_remaining.seconds < 10, "{warmup_remaining:?}");
    cluster.stop(1).await;
    cluster.restart(1).await;
    cluster.wait_until_all_ready().await;
    let (_, restarted) = Watch::open_with_welcome(&cluster, 1, "w").await;
    assert_eq!(restarted.cluster_id, founded.cluster_id);
    assert_eq!(restarted.warmup_remaining, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_resumes_from_the_known_revision() {
    let cluster = Cluster::start(3).await;
    cluster.register(1, "catalog", "v1", "a").await;
    let mut first = Watch::open(&cluster, 1, "w").await;
    let held = first.follow("catalog", 1).await;
    drop(first);

    let mut second = Watch::open(&cluster, 2, "w").await;
    second.subscribe("catalog", Some(&held)).await;
    match second.next().await {
        ResponseKind::Unchanged(unchanged) => assert_eq!(unchanged.revision, held.revision),
        other => panic!("expected unchanged, got {other:?}"),
    }
    cluster.register(1, "catalog", "v1", "b").await;
    let (newer, view) = second.next_view().await;
    assert!(newer.revision > held.revision);
    assert_eq!(view.instances.len(), 2);

    // A caller with the current revision and a wrong checksum gets the whole view.
    let diverged = ViewUpdate {
        checksum: newer.checksum ^ 1,
        ..newer.clone()
    };
    let mut third = Watch::open(&cluster, 3, "w").await;
    third.subscribe("catalog", Some(&diverged)).await;
    assert_eq!(third.next_view().await.0, newer);
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_service_is_absent_until_it_registers() {
    let cluster = Cluster::start(1).await;
    let mut watch = Watch::open(&cluster, 1, "w").await;
    watch.subscribe("catalog", None).await;
    match watch.next().await {
        ResponseKind::Absent(absent) => assert_eq!(absent.service, "catalog"),
        other => panic!("expected absent, got {other:?}"),
    }
    cluster.register(1, "catalog", "v1", "a").await;
    assert_eq!(watch.next_view().await.1.instances.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn acks_are_counted_over_all_replicas_and_the_laggard_is_named() {
    let cluster = Cluster::start(3).await;
    cluster.register(1, "catalog", "v1", "a").await;
    cluster.register(1, "catalog", "v2", "b").await;
    let prompt = Watch::open(&cluster, 1, "prompt").await;
    let slow = Watch::open(&cluster, 2, "slow").await;
    for watch in [&prompt, &slow] {
        watch.subscribe("catalog", None).await;
    }
    let revision = switch(&cluster, "catalog", "v2").await;
    prompt.ack("catalog", revision).await;
    slow.ack("catalog", revision - 1).await;

    // Query the replica that neither caller is connected to.
    let request = AcksRequest {
        services: vec!["catalog".to_owned()],
        revision,
    };
    let response = cluster.routing(3).acks(request).await.expect("acks");
    let mut responses = response.into_inner();
    let waiting = loop {
        let response = responses.next().await.expect("open").expect("no error");
        assert!(!response.complete);
        let at_rest = |laggard: &trimtab_proto::v1::Laggard| laggard.revision == revision - 1;
        if response.confirmed == 1 && response.laggards.iter().all(at_rest) {
            break response;
        }
    };
    assert_eq!(waiting.callers, 2);
    let laggard = &waiting.laggards[0];
    assert_eq!(
        (
            laggard.caller_id.as_str(),
            laggard.name.as_str(),
            laggard.replica_id
        ),
        ("slow", "slow-name", 2)
    );

    // Teardown is rejected while a lagging caller may still be using the group.
    let mut teardown = Teardown::new("catalog", TeardownTarget::Group("v1".to_owned()));
    teardown.idle_for = Some(Duration::ZERO);
    let operator = cluster.operator().with_timeout(WAIT_TIMEOUT);
    let rejected = operator
        .teardown(&teardown, &ChangeOptions::default())
        .await;
    let message = rejected.expect_err("a laggard").to_string();
    assert!(message.contains("slow"), "{message}");

    slow.ack("catalog", revision).await;
    let complete = loop {
        let response = responses.next().await.expect("open").expect("no error");
        if response.complete {
            break response;
        }
    };
    assert_eq!((complete.callers, complete.confirmed), (2, 2));
    assert!(responses.next().await.is_none());

    // Teardown is also rejected if the group has had recent traffic.
    prompt.send(load("v1", 7, Duration::ZERO)).await;
    eventually(
        "the load report",
        async || operator.describe("catalog").await.expect("described"),
        |status| status.group("v1").is_some_and(|group| group.requests == 7),
    )
    .await;
    let mut loud = teardown.clone();
    loud.idle_for = Some(Duration::from_secs(600));
    let rejected = operator.teardown(&loud, &ChangeOptions::default()).await;
    let message = rejected.expect_err("it was called").to_string();
    assert!(message.contains("must be idle for 600.0 s"), "{message}");
    operator
        .teardown(&teardown, &ChangeOptions::default())
        .await
        .expect("torn down");
}

fn load(group: &str, requests: u64, age: Duration) -> RequestKind {
    RequestKind::LoadReports(LoadReports {
        loads: vec![GroupLoad {
            service: "catalog".to_owned(),
            group: group.to_owned(),
            requests,
            errors: 1,
            latency_total: None,
            last_request_age: prost_types::Duration::try_from(age).ok(),
            latency_buckets: Vec::new(),
            in_flight: 0,
            ..GroupLoad::default()
        }],
    })
}

/// A disconnected caller may be failing over to another replica while still using its last view.
#[tokio::test(flavor = "multi_thread")]
async fn acks_wait_for_a_recently_disconnected_caller() {
    let cluster = Cluster::start(1).await;
    cluster.register(1, "catalog", "v1", "a").await;
    cluster.register(1, "catalog", "v2", "b").await;
    let mut leaving = Watch::open(&cluster, 1, "leaving").await;
    leaving.subscribe("catalog", None).await;
    leaving.next_view().await;
    let revision = switch(&cluster, "catalog", "v2").await;
    let left = Instant::now();
    leaving.end().await;
    let operator = cluster.operator();
    let mut acks = operator.acks(&["catalog".to_owned()], revision);
    loop {
        let reported = acks.next().await.expect("no error").expect("open");
        if reported.complete {
            break;
        }
    }
    assert!(left.elapsed() >= RECONNECT_GRACE, "{:?}", left.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_watch_message_ends_the_stream_with_an_error() {
    let cluster = Cluster::start(1).await;
    let (requests, receiver) = mpsc::channel(1);
    let mut responses = cluster
        .discovery(1)
        .watch(ReceiverStream::new(receiver))
        .await
        .expect("watching")
        .into_inner();
    let early = RequestKind::Subscribe(Subscribe {
        service: "catalog".to_owned(),
        ..Subscribe::default()
    });
    let request = WatchRequest { kind: Some(early) };
    requests.send(request).await.expect("open");
    let rejected = responses
        .next()
        .await
        .expect("a response")
        .expect_err("no hello");
    assert_eq!(rejected.code(), Code::InvalidArgument);
    assert!(rejected.message().contains("hello"), "{rejected:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_replica_announces_it_to_callers() {
    let mut cluster = Cluster::start(3).await;
    cluster.register(1, "catalog", "v1", "a").await;
    let mut watch = Watch::open(&cluster, 2, "w").await;
    cluster.stop(2).await;
    assert!(matches!(watch.next().await, ResponseKind::GoingAway(_)));
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_watch_learns_when_its_replica_loses_and_regains_quorum() {
    let mut cluster = Cluster::start(3).await;
    cluster.register(1, "catalog", "v1", "a").await;
    let mut watch = Watch::open(&cluster, 3, "w").await;
    watch.follow("catalog", 1).await;
    for id in 1..=2 {
        cluster.stop(id).await;
    }
    watch.wait_for_possibly_stale(true).await;
    cluster.restart(1).await;
    watch.wait_for_possibly_stale(false).await;
}
