//! Status reporting for many services and for lagging callers.

use trimtab_admin::change::{CanaryShare, ChangeOptions, ServiceShift, ShiftTarget};
use trimtab_proto::v1::{
    AcksRequest, AlarmKind, DescribeAllResponse, Instance, InstanceStatus, RegisterRequest,
    ServiceHealth,
};
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::eventually;
use trimtab_tests::watch_stream::Watch;

#[tokio::test(flavor = "multi_thread")]
async fn overview_counts_callers_across_replicas() {
    let cluster = Cluster::start(3).await;
    // Exceed the limit of 64 services per change, which must not apply to status.
    let services: Vec<String> = (0..70).map(|number| format!("s{number:02}")).collect();
    for service in &services {
        cluster.register(1, service, "v1", "a").await;
    }
    let mut watches = Vec::new();
    for replica in [2, 3] {
        let mut watch = Watch::open(&cluster, replica, &format!("w{replica}")).await;
        let view = watch.follow("s07", 1).await;
        if replica == 3 {
            watch.ack("s07", view.revision).await;
        }
        watches.push(watch);
    }
    let operator = cluster.operator_for(1);
    let overview = eventually(
        "the callers of both replicas",
        async || operator.describe_all().await.expect("described"),
        |overview| overview.services[7].callers_confirmed == 1,
    )
    .await;
    let named = overview.services.iter().map(|status| &status.service);
    assert!(named.eq(&services));
    assert_eq!(overview.services[7].callers, 2);
    assert_eq!(overview.services[8].callers, 0);
    assert_eq!(overview.alarms, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn lagging_caller_is_reported_with_its_lag() {
    let cluster = Cluster::start(1).await;
    cluster.register(1, "catalog", "v1", "a").await;
    cluster.register(1, "catalog", "v2", "b").await;
    let mut watch = Watch::open(&cluster, 1, "web-3").await;
    let view = watch.follow("catalog", 2).await;
    watch.ack("catalog", view.revision).await;
    let operator = cluster.operator();
    let canary = ShiftTarget::Canary {
        group: "v2".to_owned(),
        share: CanaryShare::Even,
    };
    let canary = [ServiceShift::new("catalog", canary)];
    let options = ChangeOptions::default();
    operator.shift(&canary, &options).await.expect("shifted");
    let status = eventually(
        "the alarm",
        async || operator.describe("catalog").await.expect("described"),
        |status| !status.alarms.is_empty(),
    )
    .await;
    let message = &status.alarms[0].message;
    let lag_seconds = message
        .strip_prefix("callers are using an outdated route: \"web-3-name\" for ")
        .and_then(|lag| lag.strip_suffix(" s")?.parse::<u64>().ok());
    assert!(lag_seconds >= Some(2), "{:?}", status.alarms);

    let request = AcksRequest {
        services: vec!["catalog".to_owned()],
        revision: status.route_revision,
    };
    let response = cluster.routing(1).acks(request).await.expect("acks");
    let acks = response.into_inner().message().await.expect("no error");
    let laggards = acks.expect("a response").laggards;
    assert_eq!(laggards[0].revision, view.revision);
}

#[tokio::test(flavor = "multi_thread")]
async fn service_whose_instances_are_all_starting_is_listed() {
    let cluster = Cluster::start(1).await;
    cluster.register(1, "search", "v1", "a").await;
    let request = RegisterRequest {
        service: "catalog".to_owned(),
        instance: Some(Instance {
            id: "b".to_owned(),
            group: "v1".to_owned(),
            address: "127.0.0.1:9002".to_owned(),
            status: InstanceStatus::Starting.into(),
            ..Instance::default()
        }),
        ..RegisterRequest::default()
    };
    cluster
        .registration(1)
        .register(request)
        .await
        .expect("registered");
    let operator = cluster.operator();
    let overview = async || operator.describe_all().await.expect("described");
    let services = overview().await.services;
    let listed: Vec<_> = services
        .iter()
        .map(|status| (status.service.as_str(), status.health()))
        .collect();
    assert_eq!(
        listed,
        [
            ("catalog", ServiceHealth::Starting),
            ("search", ServiceHealth::Healthy)
        ]
    );
    assert_eq!(services[0].groups[0].starting, 1);

    // Having no ready instances only counts as an outage once the service has a caller.
    let watch = Watch::open(&cluster, 1, "web").await;
    watch.subscribe("catalog", None).await;
    let is_down = |all: &DescribeAllResponse| all.services[0].health() == ServiceHealth::Down;
    let down = eventually("the outage", overview, is_down).await;
    assert_eq!(down.services[0].alarms[0].kind(), AlarmKind::ServiceDown);
}
