//! What one tenant can't do to the others: exhaust memory, redirect traffic or take a name.

use std::convert::Infallible;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::{self, FuturesUnordered};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::ServiceExt as _;
use trimtab_admin::change::ChangeOptions;
use trimtab_proto::v1::registration_client::RegistrationClient;
use trimtab_proto::v1::{AlarmKind, AllowedNamespace, Instance, InstanceStatus, RegisterRequest};
use trimtab_tests::cluster::{Cluster, address_of};
use trimtab_tests::eventually::{WAIT_TIMEOUT, eventually};
use trimtab_tests::harness::Harness;
use trimtab_tests::source::{SourceStream, pod};

/// Declares a message of `length` bytes without sending it, and returns the request's status.
async fn send_header(channel: Channel, path: &str, length: u32) -> Status {
    let header = Bytes::from([&[0], &length.to_be_bytes()[..]].concat());
    let frames = stream::iter([Ok::<_, Infallible>(Frame::data(header))]).chain(stream::pending());
    let request = http::Request::post(path)
        .header("content-type", "application/grpc")
        .body(Body::new(StreamBody::new(frames)))
        .expect("a request");

    let (head, body) = channel
        .oneshot(request)
        .await
        .expect("a response")
        .into_parts();
    if let Some(status) = Status::from_header_map(&head.headers) {
        return status;
    }
    let body = body.collect().await.expect("a body");
    Status::from_header_map(body.trailers().expect("trailers")).expect("a status")
}

async fn register(cluster: &Cluster, service: &str, address: &str) -> Result<(), Status> {
    let request = RegisterRequest {
        service: service.to_owned(),
        instance: Some(Instance {
            id: "real".to_owned(),
            group: "real".to_owned(),
            address: address.to_owned(),
            status: InstanceStatus::Ready.into(),
            ..Instance::default()
        }),
        ..RegisterRequest::default()
    };
    let channel = cluster.channel_as(1, &format!("service/{service}"));
    RegistrationClient::new(channel)
        .register(request)
        .await
        .map(drop)
}

async fn open_source(cluster: &Cluster) -> SourceStream {
    let open = async || {
        let channel = cluster.channel_as(1, "source/prod");
        let mut stream = SourceStream::open(channel, "prod", "first").await.ok()?;
        stream.heartbeat().await.ok()?.then_some(stream)
    };
    let stream = eventually("an active stream", open, Option::is_some).await;
    stream.expect("it is there")
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_messages_are_charged_by_their_declared_length() {
    // The memory limit only sets the quota here. It must exceed what the tests' process uses.
    let harness = Harness::replicas(1).tls().flags(&["--memory-limit=2048"]);
    let cluster = harness.start().await;

    for (path, length, count) in [
        ("/trimtab.v1.Registration/Register", 1_000_000, 20),
        ("/trimtab.v1.Registration/Keepalive", 4_000_000, 300),
        ("/trimtab.v1.Discovery/Watch", 4_000_000, 300),
    ] {
        let role = format!("service/flood{}", path.len());
        let channel = cluster.channel_as(1, &role);
        let mut requests: FuturesUnordered<_> = (0..count)
            .map(|_| send_header(channel.clone(), path, length))
            .collect();

        let first = timeout(WAIT_TIMEOUT, requests.next())
            .await
            .expect(path)
            .expect(path);
        assert_eq!(first.code(), Code::ResourceExhausted, "{path}: {first}");
        register(&cluster, "cart", &address_of("real"))
            .await
            .expect("another tenant");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn metadata_address_is_rejected_without_affecting_other_instances() {
    const METADATA: &str = "169.254.169.254:80";
    let cluster = Cluster::start_secure(1).await;

    let rejected = register(&cluster, "cart", METADATA)
        .await
        .expect_err("forbidden");
    assert_eq!(rejected.code(), Code::InvalidArgument, "{rejected}");

    let mut pods = [pod("v1", "a"), pod("v1", "b")];
    pods[0].instance.as_mut().expect("an instance").address = METADATA.to_owned();
    let result = open_source(&cluster)
        .await
        .sync("cart", &pods)
        .await
        .expect("committed");
    let rejected = result
        .rejected
        .iter()
        .map(|rejected| &*rejected.instance_id);
    assert_eq!(Vec::from_iter(rejected), ["a"]);

    let described = cluster
        .operator()
        .describe("cart")
        .await
        .expect("described");
    let ids = described
        .instances
        .iter()
        .map(|detail| &*detail.instance().id);
    assert_eq!(Vec::from_iter(ids), ["b"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_that_claimed_a_name_raise_an_alarm_until_an_operator_allows_them() {
    let cluster = Cluster::start_secure(1).await;
    let operator = cluster.operator();
    let conflict = async || {
        let alarms = operator
            .describe("payments")
            .await
            .expect("described")
            .alarms;
        alarms
            .into_iter()
            .find(|alarm| alarm.kind() == AlarmKind::NameConflict)
    };

    let mut source = open_source(&cluster).await;
    source
        .sync("payments", &[pod("v1", "a")])
        .await
        .expect("committed");
    assert_eq!(conflict().await, None);

    register(&cluster, "payments", &address_of("real"))
        .await
        .expect("registered");
    let alarm = conflict().await.expect("an alarm");
    for claimant in [
        "deployment/catalog-v1 in prod/shop",
        "spiffe://trimtab/service/payments",
    ] {
        assert!(alarm.message.contains(claimant), "{alarm}");
    }

    let namespace = AllowedNamespace {
        service: "payments".to_owned(),
        source: "prod".to_owned(),
        namespace: "shop".to_owned(),
    };
    operator
        .allow_source(&namespace, &ChangeOptions::default())
        .await
        .expect("allowed");
    assert_eq!(conflict().await, None);
}
