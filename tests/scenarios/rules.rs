//! Routing rules in the client crate, and how their traffic is reported separately.

use std::time::Duration;

use serde_json::Value;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::{Code, Request, Status};
use trimtab_admin::change::Adjustment;
use trimtab_client::{Balancer, Client, PickInfo};
use trimtab_proto::demo::v1::GetItemRequest;
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_proto::v1::rule::Condition;
use trimtab_proto::v1::{AlarmKind, DescribeResponse, Rule};
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::eventually;
use trimtab_tests::instance::{Behavior, Instance, requests};

/// Returns a rule that routes [`as_tester`] requests to `group`.
pub(crate) fn tester_to(group: &str) -> Rule {
    Rule::new(Condition::Header("x-tester=alice".into()), group)
}

pub(crate) fn as_tester() -> Request<GetItemRequest> {
    let mut request = Request::new(GetItemRequest::default());
    let name = "alice".parse().expect("a value");
    request.metadata_mut().insert("x-tester", name);
    request
}

/// Returns the group that responded.
pub(crate) async fn send(
    balancer: &Balancer,
    request: Request<GetItemRequest>,
) -> Result<String, Status> {
    let mut catalog = CatalogClient::new(balancer.clone());
    Ok(catalog.get_item(request).await?.into_inner().group)
}

/// Starts a registry with the given instances. The first one's group receives all traffic.
async fn catalog(instances: impl IntoIterator<Item = &Instance>) -> (Cluster, Client) {
    let cluster = Cluster::start(1).await;
    for instance in instances {
        let (group, address) = (&instance.group, instance.address());
        let registered = cluster.register_at(1, "catalog", group, &instance.id, &address);
        registered.await;
    }
    let client = Client::new(&cluster.endpoints()).expect("a client");
    (cluster, client)
}

#[tokio::test(flavor = "multi_thread")]
async fn test_vectors_route_to_the_expected_groups() {
    let vectors = include_str!("../vectors/rules.json");
    let vectors: Value = serde_json::from_str(vectors).expect("JSON");
    let text = |value: &Value| value.as_str().expect("a text").to_owned();
    let instances = ["v1", "v2", "v3"].map(|group| Instance::start(group, group));
    let (cluster, client) = catalog(&instances).await;
    let mut balancer = client
        .service("catalog")
        .connect()
        .await
        .expect("a balancer");
    let rules = serde_json::from_value(vectors["rules"].clone()).expect("rules");
    cluster.set_rules("catalog", rules).await;

    for vector in vectors["requests"].as_array().expect("requests") {
        let mut request = http::Request::post(text(&vector["path"]));
        for header in vector["headers"].as_array().expect("headers") {
            request = request.header(text(&header[0]), text(&header[1]));
        }
        let request = request.body(Body::empty()).expect("a request");
        // The path isn't a real method, but even an error response carries `PickInfo`.
        let response = balancer.call(request).await.expect("a response");
        let picked = response.extensions().get::<PickInfo>().expect("a pick");
        assert_eq!(*picked.group, text(&vector["group"]), "{vector}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn retries_and_hedges_stay_in_the_matched_group() {
    let (old, new) = (Instance::start("v1", "a"), Instance::start_group("v2", 2));
    let (cluster, client) = catalog([&old, &new[0], &new[1]]).await;
    let builder = || client.service("catalog").idempotent(true);
    let retrying = builder().connect().await.expect("a balancer");
    let hedging = builder().hedge_after(Duration::from_millis(5));
    let hedging = hedging.connect().await.expect("a balancer");
    cluster.set_rules("catalog", vec![tester_to("v2")]).await;

    for instance in &new {
        instance.set_behavior(Behavior::Fails(Code::Unavailable));
    }
    send(&retrying, as_tester()).await.expect_err("v2 fails");
    assert_eq!(requests(&new), 3);
    for instance in &new {
        instance.set_behavior(Behavior::RespondsAfter(Duration::from_millis(100)));
    }
    assert_eq!(send(&hedging, as_tester()).await.expect("slow"), "v2");
    assert_eq!(old.requests(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn request_fails_without_an_instance_unless_its_rule_has_a_fallback() {
    let (old, mut new) = (Instance::start("v1", "a"), Instance::start("v2", "b"));
    let (cluster, client) = catalog([&old, &new]).await;
    let balancer = client
        .service("catalog")
        .connect()
        .await
        .expect("a balancer");
    let mut rule = tester_to("v2");
    cluster.set_rules("catalog", vec![rule.clone()]).await;
    new.kill();
    let names_rule = |response: &Result<String, Status>| {
        let status = response.as_ref().expect_err("no other group responds");
        let output = "no instance of catalog for the rule `header x-tester=alice to v2` can be";
        status.code() == Code::Unavailable && status.message().contains(output)
    };
    let call = async || send(&balancer, as_tester()).await;
    let _ = eventually("a failure that names the rule", call, names_rule).await;

    let drain = Adjustment::Drain(None);
    cluster.adjust("catalog", "b", drain).await;
    let status = cluster.operator().describe("catalog").await;
    let status = status.expect("described");
    assert_eq!(status.no_instance_requests, 0);
    let mut alarms = status.alarms.iter();
    assert!(alarms.any(|alarm| alarm.kind() == AlarmKind::GroupDown && alarm.group == "v2"));

    rule.fallback = true;
    cluster.set_rules("catalog", vec![rule]).await;
    assert_eq!(
        send(&balancer, as_tester()).await.expect("a response"),
        "v1"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn rule_traffic_is_counted_separately_but_included_in_totals() {
    let instance = Instance::start("v1", "a");
    let (cluster, client) = catalog([&instance]).await;
    let balancer = client
        .service("catalog")
        .connect()
        .await
        .expect("a balancer");
    cluster.set_rules("catalog", vec![tester_to("v1")]).await;
    let plain = || Request::new(GetItemRequest::default());
    let describe = async || {
        let status = cluster.operator().describe("catalog").await;
        status.expect("described")
    };

    for request in [as_tester(), as_tester(), plain()] {
        send(&balancer, request).await.expect("a response");
    }
    let has_all = |status: &DescribeResponse| status.groups[0].requests == 3;
    let status = eventually("the calls", describe, has_all).await;
    assert_eq!(status.groups[0].direct_requests, 2);

    instance.set_behavior(Behavior::Hangs);
    let has_both = |status: &DescribeResponse| status.groups[0].in_flight == 2;
    tokio::select! {
        _ = send(&balancer, as_tester()) => panic!("the call hangs"),
        _ = send(&balancer, plain()) => panic!("the call hangs"),
        _ = eventually("two calls in flight", describe, has_both) => {}
    }
}
