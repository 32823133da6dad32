//! xDS protocol tests with hand-written messages. See `tests/system/interop` for real clients.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use prost::Message;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};
use trimtab_admin::change::{
    Adjustment, ChangeOptions, ServiceShift, ShiftTarget, Teardown, TeardownTarget,
};
use trimtab_proto::v1::{DeregisterRequest, LeaseRef};
use trimtab_proto::xds::discovery::v3::aggregated_discovery_service_client::AggregatedDiscoveryServiceClient;
use trimtab_proto::xds::discovery::v3::{DiscoveryRequest, DiscoveryResponse, Node};
use trimtab_proto::xds::load_stats::v3::load_reporting_service_client::LoadReportingServiceClient;
use trimtab_proto::xds::load_stats::v3::{
    ClusterStats, LoadStatsRequest, LoadStatsResponse, Locality, UpstreamLocalityStats,
};
use trimtab_proto::xds::v1::RouteConfiguration;
use trimtab_server::adapters::xds::names::Type;
use trimtab_server::callers::callers_file;
use trimtab_server::cluster::WARMUP_PERIOD;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::{WAIT_TIMEOUT, eventually};

/// A manually driven ADS stream.
struct Ads {
    requests: mpsc::Sender<DiscoveryRequest>,
    responses: Streaming<DiscoveryResponse>,
}

async fn channel(address: SocketAddr) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("an address");
    eventually(
        "the xDS address to accept connections",
        async || endpoint.connect().await,
        Result::is_ok,
    )
    .await
    .expect("connected")
}

fn node() -> Node {
    Node {
        id: "shop-7".to_owned(),
        user_agent_name: "gRPC by hand".to_owned(),
        ..Node::default()
    }
}

impl Ads {
    async fn open(address: SocketAddr) -> Ads {
        Ads::open_with(address, request(Type::Listener, "catalog")).await
    }

    async fn open_with(address: SocketAddr, first: DiscoveryRequest) -> Ads {
        let (requests, receiver) = mpsc::channel(16);
        let mut client = AggregatedDiscoveryServiceClient::new(channel(address).await);
        // Queue the first request up front, because the server won't respond until it arrives.
        requests.send(first).await.expect("the channel has room");
        let stream = client.stream_aggregated_resources(ReceiverStream::new(receiver));
        Ads {
            responses: stream.await.expect("a stream").into_inner(),
            requests,
        }
    }

    async fn send(&self, request: DiscoveryRequest) {
        self.requests
            .send(request)
            .await
            .expect("the stream is open");
    }

    /// Reads and acknowledges the next response, asserting that its type is `kind`.
    async fn take(&mut self, kind: Type, name: &str) -> DiscoveryResponse {
        let next = tokio::time::timeout(WAIT_TIMEOUT, self.responses.next());
        let response = next
            .await
            .expect("in time")
            .expect("open")
            .expect("no error");
        assert_eq!(response.type_url, kind.url());
        self.send(DiscoveryRequest {
            version_info: response.version_info.clone(),
            response_nonce: response.nonce.clone(),
            ..request(kind, name)
        })
        .await;
        response
    }

    /// Requests all resources that a client needs to call `group`.
    async fn begin(&mut self, group: &str) {
        let listener = self.take(Type::Listener, "catalog").await;
        // A follower may not have applied the first registration yet.
        if listener.resources.is_empty() {
            self.take(Type::Listener, "catalog").await;
        }
        self.send(request(Type::Route, "catalog")).await;
        self.take(Type::Route, "catalog").await;
        for kind in [Type::Cluster, Type::Endpoints] {
            self.send(request(kind, group)).await;
            self.take(kind, group).await;
        }
    }
}

fn request(kind: Type, name: &str) -> DiscoveryRequest {
    DiscoveryRequest {
        node: Some(node()),
        resource_names: vec![name.to_owned()],
        type_url: kind.url().to_owned(),
        ..DiscoveryRequest::default()
    }
}

fn weights(response: &DiscoveryResponse) -> Vec<(String, u32)> {
    let route = response.resources[0].value.clone();
    let route = RouteConfiguration::decode(route).expect("a route");
    let action = route.virtual_hosts[0].routes[0].route.clone();
    let weighted = action
        .and_then(|action| action.weighted_clusters)
        .expect("weights");
    let clusters = weighted.clusters.into_iter();
    let weights: Vec<(String, u32)> = clusters
        .map(|cluster| (cluster.name, cluster.weight.unwrap_or_default()))
        .collect();
    let sum = weights.iter().map(|(_, weight)| weight).sum();
    assert_eq!(weighted.total_weight, Some(sum));
    weights
}

async fn switch(cluster: &Cluster, group: &str) -> u64 {
    let shift = ServiceShift::new("catalog", ShiftTarget::SwitchTo(group.to_owned()));
    let operator = cluster.operator();
    let outcome = operator.shift(&[shift], &ChangeOptions::default()).await;
    outcome.expect("switched").revision
}

#[tokio::test(flavor = "multi_thread")]
async fn xds_client_reaches_dark_group_by_name() {
    let cluster = Cluster::start(1).await;
    cluster.register(1, "catalog", "v1", "a").await;
    cluster.register(1, "catalog", "v2", "b").await;
    let name = "v2.catalog";
    let mut ads = Ads::open_with(cluster.xds_address(1), request(Type::Listener, name)).await;
    ads.take(Type::Listener, name).await;
    ads.send(request(Type::Route, name)).await;
    let route = ads.take(Type::Route, name).await;
    assert_eq!(weights(&route), [("v2.catalog/v2".to_owned(), 10_000)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switch_reaches_xds_clients_and_waits_for_their_acks() {
    let cluster = Cluster::start(3).await;
    cluster.register(1, "catalog", "v1", "a").await;
    cluster.register(1, "catalog", "v2", "b").await;
    let mut ads = Ads::open(cluster.xds_address(2)).await;
    ads.begin("catalog/v1").await;
    let revision = switch(&cluster, "v2").await;
    let reported = ads.take(Type::Route, "catalog").await;
    assert_eq!(weights(&reported), [("catalog/v2".to_owned(), 10_000)]);

    // The ack doesn't count until the client also has the new group's endpoints.
    let operator = cluster.operator_for(3);
    let services = ["catalog".to_owned()];
    let mut acks = operator.acks(&services, revision);
    let waiting = acks.next().await.expect("no error").expect("open");
    assert!(!waiting.complete, "{waiting:?}");
    for kind in [Type::Cluster, Type::Endpoints] {
        ads.send(request(kind, "catalog/v2")).await;
        ads.take(kind, "catalog/v2").await;
    }
    while !acks.next().await.expect("no error").expect("open").complete {}
}

#[tokio::test(flavor = "multi_thread")]
async fn xds_clients_fall_back_to_a_dark_group_when_the_active_one_is_empty() {
    let cluster = Cluster::start(1).await;
    let old = cluster.register(1, "catalog", "v1", "a").await;
    cluster.register(1, "catalog", "v2", "b").await;
    let mut ads = Ads::open(cluster.xds_address(1)).await;
    ads.begin("catalog/v1").await;
    let lease = LeaseRef {
        service: "catalog".to_owned(),
        instance_id: "a".to_owned(),
        lease: old.lease,
    };
    let request = DeregisterRequest {
        lease: Some(lease),
        ..DeregisterRequest::default()
    };
    let mut registration = cluster.registration(1);
    registration
        .deregister(request)
        .await
        .expect("deregistered");
    let reported = ads.take(Type::Route, "catalog").await;
    assert_eq!(weights(&reported), [("catalog/v2".to_owned(), 100)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_without_quorum_disconnects_xds_clients_then_serves_stale_views() {
    let mut cluster = Cluster::start(3).await;
    cluster.register(1, "catalog", "v1", "a").await;
    cluster.register(1, "catalog", "v2", "b").await;
    let address = cluster.xds_address(3);
    let mut ads = Ads::open(address).await;
    ads.begin("catalog/v1").await;
    for id in 1..=2 {
        cluster.stop(id).await;
    }
    let ended = async { while let Some(Ok(_)) = ads.responses.next().await {} };
    tokio::time::timeout(WAIT_TIMEOUT, ended)
        .await
        .expect("ended");
    let connect = async || TcpStream::connect(address).await.map(drop);
    let rejected = eventually(
        "the replica to close its xDS address",
        connect,
        Result::is_err,
    )
    .await;
    rejected.expect_err("the address is closed");

    // The port reopens for clients that found no other replica, and their streams survive the next
    // election.
    let mut ads = Ads::open(address).await;
    ads.begin("catalog/v1").await;
    cluster.restart(1).await;
    cluster.wait_until_all_ready().await;
    switch(&cluster, "v2").await;
    let reported = ads.take(Type::Route, "catalog").await;
    assert_eq!(weights(&reported), [("catalog/v2".to_owned(), 10_000)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn resuming_xds_client_waits_for_registry_warmup() {
    let started = Instant::now();
    let cluster = Cluster::start(1).await;
    cluster.register(1, "catalog", "v1", "a").await;
    let address = cluster.xds_address(1);
    let resumed = DiscoveryRequest {
        version_info: "of the registry before".to_owned(),
        ..request(Type::Listener, "catalog")
    };
    let newcomer = async { Ads::open(address).await.begin("catalog/v1").await };
    let (mut resumed, ()) = tokio::join!(Ads::open_with(address, resumed), newcomer);
    resumed.begin("catalog/v1").await;
    assert!(
        started.elapsed() >= WARMUP_PERIOD,
        "{:?}",
        started.elapsed()
    );
}

/// gRPC clients can take up to 144 seconds to reconnect.
#[tokio::test(flavor = "multi_thread")]
async fn changes_wait_for_xds_callers_from_before_a_restart() {
    let mut cluster = Cluster::start(3).await;
    cluster.register(1, "catalog", "v1", "a").await;
    cluster.register(1, "catalog", "v2", "b").await;
    // Avoid an election during the restart, since replica 2 would close its xDS streams.
    cluster
        .operator()
        .transfer_leadership(Some(2))
        .await
        .expect("replica 2 leads");
    // Connect two clients with identical bootstrap files to different replicas.
    let mut late = Ads::open(cluster.xds_address(1)).await;
    late.begin("catalog/v1").await;
    let mut stays = Ads::open(cluster.xds_address(2)).await;
    stays.begin("catalog/v1").await;
    let operator = cluster.operator_for(2);
    let kept = async || callers_file::read(&cluster.data_dir(1));
    eventually("replica 1 to know both callers", kept, |losses| {
        let mut counts = losses.iter().flat_map(|loss| loss.expected.iter());
        counts.any(|(_, _, count)| count == 2)
    })
    .await;
    cluster.stop(1).await;
    cluster.restart(1).await;
    cluster.wait_until_all_ready().await;

    let revision = switch(&cluster, "v2").await;
    stays.take(Type::Route, "catalog").await;
    for kind in [Type::Cluster, Type::Endpoints] {
        stays.send(request(kind, "catalog/v2")).await;
        stays.take(kind, "catalog/v2").await;
    }
    let mut acks = operator.acks(&["catalog".to_owned()], revision);
    let mut next = async || acks.next().await.expect("no error").expect("open");
    // Wait until only the caller `late` is missing.
    loop {
        let progress = next().await;
        assert!(!progress.complete, "{progress:?}");
        if progress.confirmed == 1 && progress.absent == 1 && progress.warnings.len() == 1 {
            break;
        }
    }
    let mut teardown = Teardown::new("catalog", TeardownTarget::Group("v1".to_owned()));
    teardown.idle_for = Some(Duration::ZERO);
    let options = ChangeOptions::default();
    let rejected = operator.teardown(&teardown, &options).await;
    let message = rejected
        .expect_err("one caller has not connected again")
        .to_string();
    assert!(
        message.contains("1 × \"shop-7 (gRPC by hand) at 127.0.0.1\""),
        "{message}"
    );

    let mut back = Ads::open(cluster.xds_address(3)).await;
    back.begin("catalog/v2").await;
    while !next().await.complete {}
    // `back` could be a new process, in which case `late` may still be using v1.
    let rejected = operator.teardown(&teardown, &options).await;
    let message = rejected.expect_err("the time is not over").to_string();
    assert!(
        message.contains("cannot always be distinguished from new ones"),
        "{message}"
    );
}

/// A manually driven load reporting (LRS) stream.
struct LoadReports {
    requests: mpsc::Sender<LoadStatsRequest>,
    _responses: Streaming<LoadStatsResponse>,
}

impl LoadReports {
    async fn open(address: SocketAddr) -> LoadReports {
        let (requests, receiver) = mpsc::channel(4);
        let mut client = LoadReportingServiceClient::new(channel(address).await);
        let first = LoadStatsRequest {
            node: Some(node()),
            cluster_stats: Vec::new(),
        };
        requests.send(first).await.expect("the channel has room");
        let stream = client.stream_load_stats(ReceiverStream::new(receiver));
        let mut responses = stream.await.expect("a stream").into_inner();
        let wanted = responses.next().await.expect("open").expect("no error");
        assert!(wanted.send_all_clusters);
        LoadReports {
            requests,
            _responses: responses,
        }
    }

    async fn send(&self, cluster_stats: Vec<ClusterStats>) {
        let report = LoadStatsRequest {
            node: None,
            cluster_stats,
        };
        self.requests.send(report).await.expect("open");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn in_flight_xds_requests_block_teardown() {
    let cluster = Cluster::start(1).await;
    cluster.register(1, "catalog", "v1", "a").await;
    cluster.register(1, "catalog", "v2", "b").await;
    let reports = LoadReports::open(cluster.xds_address(1)).await;
    let stats = ClusterStats {
        cluster_name: "catalog/v2".to_owned(),
        upstream_locality_stats: vec![UpstreamLocalityStats {
            total_requests_in_progress: 2,
            ..UpstreamLocalityStats::default()
        }],
        ..ClusterStats::default()
    };
    reports.send(vec![stats]).await;
    let operator = cluster.operator();
    let in_flight = async || {
        let status = operator.describe("catalog").await.expect("described");
        status.group("v2").map(|group| group.in_flight)
    };
    eventually("the report", in_flight, |requests| *requests == Some(2)).await;
    let mut teardown = Teardown::new("catalog", TeardownTarget::Group("v2".to_owned()));
    teardown.idle_for = Some(Duration::ZERO);
    let options = ChangeOptions::default();
    let rejected = operator.teardown(&teardown, &options).await;
    let message = rejected.expect_err("calls in flight").to_string();
    assert!(
        message.contains("2 requests in flight from 1 caller: \"shop-7\" (2)"),
        "{message}"
    );

    // Clients omit idle clusters from their reports.
    reports.send(Vec::new()).await;
    eventually("the next report", in_flight, |requests| {
        *requests == Some(0)
    })
    .await;
    let torn_down = operator.teardown(&teardown, &options).await;
    torn_down.expect("no calls in flight");
}

/// Builds stats for requests that were sent to `cluster` and served by `group`.
fn answered(cluster: &str, group: &str, requests: u64) -> ClusterStats {
    ClusterStats {
        cluster_name: cluster.to_owned(),
        upstream_locality_stats: vec![UpstreamLocalityStats {
            locality: Some(Locality {
                region: group.to_owned(),
                ..Locality::default()
            }),
            total_successful_requests: requests,
            ..UpstreamLocalityStats::default()
        }],
        ..ClusterStats::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn fallbacks_do_not_count_as_unreachable_until_a_drain_has_ended() {
    let cluster = Cluster::start(1).await;
    cluster.register(1, "catalog", "v1", "a").await;
    cluster.register(1, "catalog", "v2", "b").await;
    let reports = LoadReports::open(cluster.xds_address(1)).await;
    let operator = cluster.operator();
    let report_fallback = async || {
        reports.send(vec![answered("catalog/v1", "v2", 7)]).await;
        let status = operator.describe("catalog").await.expect("described");
        (status.groups[0].unreachable, status.groups[1].requests)
    };
    cluster
        .adjust("catalog", "a", Adjustment::Drain(None))
        .await;
    let (unreachable, _) =
        eventually("a report", &report_fallback, |(_, requests)| *requests > 0).await;
    assert_eq!(unreachable, 0);

    let undrained = Instant::now();
    cluster.adjust("catalog", "a", Adjustment::Undrain).await;
    eventually("a count", &report_fallback, |(unreachable, _)| {
        *unreachable > 0
    })
    .await;
    // Counting resumes after a delay, since the first reports still cover the drained period.
    assert!(undrained.elapsed() >= Duration::from_secs(3));
}

#[tokio::test(flavor = "multi_thread")]
async fn fallbacks_count_as_unreachable_and_direct_requests_do_not_affect_shares() {
    let cluster = Cluster::start(1).await;
    cluster.register(1, "catalog", "v1", "a").await;
    cluster.register(1, "catalog", "v2", "b").await;
    let reports = LoadReports::open(cluster.xds_address(1)).await;
    let fallback = answered("catalog/v2", "v1", 7);
    let by_name = answered("v2.catalog/v2", "v2", 50);
    reports.send(vec![fallback, by_name]).await;
    let operator = cluster.operator();
    let groups = async || {
        let status = operator.describe("catalog").await.expect("described");
        let groups = status.groups.into_iter();
        let counts = groups.map(|group| {
            (
                group.requests,
                group.unreachable,
                group.observed_basis_points,
            )
        });
        counts.collect::<Vec<_>>()
    };
    let expected = [(7, 0, Some(10_000)), (50, 7, Some(0))];
    eventually("the report", groups, |groups| *groups == expected).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn xds_load_reports_are_included_in_group_totals() {
    let cluster = Cluster::start(1).await;
    cluster.register(1, "catalog", "v1", "a").await;
    let reports = LoadReports::open(cluster.xds_address(1)).await;
    let stats = ClusterStats {
        cluster_name: "catalog/v1".to_owned(),
        upstream_locality_stats: vec![UpstreamLocalityStats {
            total_successful_requests: 9,
            total_error_requests: 1,
            ..UpstreamLocalityStats::default()
        }],
        ..ClusterStats::default()
    };
    reports.send(vec![stats]).await;
    let operator = cluster.operator();
    eventually(
        "the load report",
        async || operator.describe("catalog").await.expect("described"),
        |status| {
            let group = status.group("v1");
            group.is_some_and(|group| (group.requests, group.errors) == (10, 1))
        },
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_wait_for_the_callers_of_a_replica_that_was_just_removed() {
    let cluster = Cluster::start(3).await;
    cluster.register(1, "catalog", "v1", "a").await;
    let operator = cluster.operator_for(1).with_timeout(WAIT_TIMEOUT);
    operator.transfer_leadership(Some(1)).await.expect("leads");
    let mut callers = Vec::new();
    for replica in [1, 3] {
        let mut caller = Ads::open(cluster.xds_address(replica)).await;
        caller.begin("catalog/v1").await;
        callers.push(caller);
    }
    let kept = async || callers_file::read(&cluster.data_dir(1));
    eventually("replica 1 to know both callers", kept, |losses| {
        let mut counts = losses.iter().flat_map(|loss| loss.expected.iter());
        counts.any(|(_, _, count)| count == 2)
    })
    .await;

    operator.remove_replica(3, false).await.expect("removed");
    let mut acks = operator.acks(&["catalog".to_owned()], 1);
    let first = acks.next().await.expect("no error").expect("open");
    assert!(!first.complete || first.callers == 2, "{first:?}");
}
