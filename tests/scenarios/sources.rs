//! Source streams: active/standby failover, leader changes and permissions.

use tonic::Code;
use tonic::transport::{Channel, Endpoint};
use trimtab_proto::v1::routing_client::RoutingClient;
use trimtab_proto::v1::service_shift::Target;
use trimtab_proto::v1::sync_request::Request;
use trimtab_proto::v1::{
    AlarmKind, Rules, ServiceShift, ShiftRequest, SourceInstance, SourceServices,
};
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::eventually;
use trimtab_tests::source::{SourceStream, pod};

fn channel(cluster: &Cluster, id: u64) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.address(id)));
    endpoint.expect("a URI").connect_lazy()
}

/// Tries each replica until a stream becomes active, as the sync controller does.
async fn active(cluster: &Cluster, connect: impl Fn(u64) -> Channel) -> SourceStream {
    let open = async || {
        for id in cluster.running() {
            if let Ok(mut stream) = SourceStream::open(connect(id), "a", "first").await
                && matches!(stream.heartbeat().await, Ok(true))
            {
                return Some(stream);
            }
        }
        None
    };
    let stream = eventually("an active stream", open, Option::is_some).await;
    stream.expect("it is there")
}

async fn instances(cluster: &Cluster, service: &str) -> Vec<String> {
    let description = cluster.operator().describe(service).await;
    let details = description.expect("described").instances;
    let ids = details.iter().map(|detail| detail.instance().id.clone());
    ids.collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_stream_takes_over_without_creating_a_revision() {
    let cluster = Cluster::start(1).await;
    let pods = [pod("v1", "a"), pod("v1", "b")];
    let mut first = active(&cluster, |id| channel(&cluster, id)).await;
    first.sync("catalog", &pods).await.expect("committed");
    let open = async || {
        let stream = SourceStream::open(channel(&cluster, 1), "a", "second").await;
        stream.expect("open")
    };

    let early = open().await.sync("catalog", &[]).await;
    assert_eq!(early.expect_err("not active").code(), Code::Aborted);
    let mut second = open().await;
    assert!(first.heartbeat().await.expect("answered"));
    assert!(!second.heartbeat().await.expect("answered"));
    assert!(second.known.contains_key("catalog"));
    let listed = cluster.operator().sources().await.expect("listed");
    let source = &listed.sources[0];
    assert_eq!((&*source.active, source.instances), ("first", 2));
    assert_eq!(source.standby, ["second"]);

    let before = cluster.status(1).await[0].commit_index;
    drop(first);
    let beat = async || second.heartbeat().await.expect("answered");
    eventually("the second stream is active", beat, |active| *active).await;
    let result = second.sync("catalog", &pods).await.expect("compared");
    assert_eq!(result.rejected, []);
    assert_eq!(cluster.status(1).await[0].commit_index, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn instances_survive_a_leader_change_and_unlisted_services_are_pruned() {
    let mut cluster = Cluster::start(3).await;
    let mut stream = active(&cluster, |id| channel(&cluster, id)).await;
    for service in ["cart", "catalog"] {
        let pods = [pod("v1", service)];
        stream.sync(service, &pods).await.expect("committed");
    }
    let leader = cluster.leader().await;
    cluster.stop(leader).await;
    stream.heartbeat().await.expect_err("the stream has ended");

    let mut stream = active(&cluster, |id| channel(&cluster, id)).await;
    let replicas = cluster.status(cluster.running()[0]).await;
    assert!(replicas.iter().all(|replica| replica.leases == 0));
    assert_eq!(instances(&cluster, "cart").await, ["cart"]);
    let services = vec!["catalog".to_owned()];
    let list = Request::Services(SourceServices { services });
    stream.round_trip(list).await.expect("committed");
    let round_trip = async || instances(&cluster, "cart").await;
    eventually("the orphan is removed", round_trip, Vec::is_empty).await;
    assert_eq!(instances(&cluster, "catalog").await, ["catalog"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_instance_is_rejected_without_affecting_the_others() {
    let cluster = Cluster::start(1).await;
    let mut stream = active(&cluster, |id| channel(&cluster, id)).await;
    let foreign = SourceInstance {
        namespace: "test".to_owned(),
        ..pod("v1", "c")
    };
    let pods = [pod("v1", "a"), pod("v 1", "b"), foreign, pod("v2", "d")];
    let rejected = stream.sync("catalog", &pods).await.expect("sent").rejected;
    let ids: Vec<&str> = rejected.iter().map(|one| &*one.instance_id).collect();
    assert_eq!(ids, ["b", "c"]);
    let hint = "`trimtab source allow catalog a/test`";
    assert!(rejected[1].reason.ends_with(hint), "{rejected:?}");
    assert_eq!(instances(&cluster, "catalog").await, ["a", "d"]);
    let result = stream.sync("v1.catalog", &pods).await.expect("sent");
    assert_eq!(result.rejected.len(), pods.len());

    let description = cluster.operator().describe("catalog").await;
    let alarms = description.expect("described").alarms;
    let kinds: Vec<_> = alarms.iter().map(|alarm| alarm.kind()).collect();
    assert_eq!(kinds, [AlarmKind::RouteUnconfirmed]);
}

#[tokio::test(flavor = "multi_thread")]
async fn source_cannot_take_over_a_service_after_data_loss() {
    let (lost, empty) = tokio::join!(Cluster::start(1), Cluster::start(1));
    lost.register(1, "pay", "main", "machine").await;
    let before = active(&lost, |id| channel(&lost, id)).await;
    let mut after = active(&empty, |id| channel(&empty, id)).await;
    after.known = before.known;
    let result = after.sync("pay", &[pod("main", "thief")]).await;
    assert_eq!(result.expect("sent").rejected.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn source_cannot_impersonate_another_or_choose_instance_identities() {
    let cluster = Cluster::start_secure(1).await;
    let other = SourceStream::open(cluster.channel_as(1, "source/b"), "a", "thief").await;
    let rejected = other.expect("open").heartbeat().await;
    assert_eq!(
        rejected.expect_err("refused").code(),
        Code::PermissionDenied
    );

    let mut stream = active(&cluster, |id| cluster.channel_as(id, "source/a")).await;
    let mut secure = pod("v1", "a");
    secure.tls = true;
    secure.instance.as_mut().expect("set").tls_identity = "spiffe://trimtab/replica/1".to_owned();
    stream.sync("catalog", &[secure]).await.expect("committed");
    let description = cluster.operator().describe("catalog").await;
    let details = description.expect("described").instances;
    let identity = &details[0].instance().tls_identity;
    assert_eq!(identity, "spiffe://trimtab/service/catalog");
}

#[tokio::test(flavor = "multi_thread")]
async fn deployer_source_can_only_change_services_it_fully_owns() {
    let cluster = Cluster::start_secure(1).await;
    let connect = |source: &str| cluster.channel_as(1, &format!("source/{source}"));
    let mut other = active(&cluster, |_| connect("a")).await;
    let mut own = SourceStream::open(connect("deploying"), "deploying", "first")
        .await
        .expect("open");
    assert!(own.heartbeat().await.expect("answered"));
    let pods = [pod("v1", "a"), pod("v2", "b")];
    other.sync("other", &pods).await.expect("committed");
    for (service, pods) in [
        ("own", &pods[..]),
        ("leased", &pods),
        ("empty", &pods),
        ("empty", &[]),
    ] {
        own.sync(service, pods).await.expect("committed");
    }
    cluster.register(1, "leased", "v1", "machine").await;

    let shift = async |source, service: &str, rules| {
        let shift = ServiceShift {
            service: service.to_owned(),
            target: Some(Target::SwitchTo("v2".to_owned())),
            rules,
            ..ServiceShift::default()
        };
        RoutingClient::new(connect(source))
            .shift(ShiftRequest {
                shifts: vec![shift],
                options: None,
            })
            .await
    };
    for (source, service, rules, why) in [
        ("a", "other", None, "--deployer-sources a"),
        ("deploying", "other", None, "another source"),
        ("deploying", "leased", None, "self-registered instances"),
        ("deploying", "empty", None, "no instances"),
        (
            "deploying",
            "own",
            Some(Rules::default()),
            "only run rollouts",
        ),
    ] {
        let rejection = shift(source, service, rules).await.expect_err(why);
        assert_eq!(rejection.code(), Code::PermissionDenied);
        assert!(rejection.message().contains(why), "{rejection}");
    }
    shift("deploying", "own", None).await.expect("switched");
}
