//! A client's identity comes from its certificate, never from its requests.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tonic::metadata::MetadataValue;
use tonic::{Request, Streaming};
use trimtab_admin::change::{ChangeOptions, ServiceShift, ShiftTarget};
use trimtab_proto::v1::cluster_client::ClusterClient;
use trimtab_proto::v1::discovery_client::DiscoveryClient;
use trimtab_proto::v1::registration_client::RegistrationClient;
use trimtab_proto::v1::watch_request::Kind;
use trimtab_proto::v1::watch_response::Kind as ResponseKind;
use trimtab_proto::v1::{
    DeregisterRequest, GetReplicaIdRequest, Hello, Instance, KeepaliveRequest, LeaseRef,
    RegisterRequest, RemoveReplicaRequest, WatchRequest,
};
use trimtab_tests::cluster::{Cluster, address_of};
use trimtab_tests::eventually::{WAIT_TIMEOUT, eventually};
use trimtab_tests::watch_stream::Watch;
use trimtab_tls::Expected;
use trimtab_tls::connect::connect;

const ANN: &str = "spiffe://trimtab/operator/ann";

#[tokio::test(flavor = "multi_thread")]
async fn history_records_the_authenticated_identity_alongside_the_actor() {
    let cluster = Cluster::start_secure(3).await;
    let leader = cluster.leader().await;
    let followers: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();

    cluster.register(leader, "catalog", "v1", "a").await;
    cluster.register(leader, "catalog", "v2", "b").await;
    let switch = ServiceShift::new("catalog", ShiftTarget::SwitchTo("v2".to_owned()));
    let mut options = ChangeOptions::default();
    options.actor = "bob".to_owned();
    let operator = cluster.operator_for(followers[0]);
    let changed = operator.shift(&[switch], &options).await.expect("switched");
    let change = &changed.changes[0];
    assert_eq!((&*change.actor, &*change.identity), ("bob", ANN));

    // Followers pass the client's identity along when they forward a request.
    let forwarded = operator.clone().with_author("bob", "");
    forwarded
        .remove_replica(followers[1], false)
        .await
        .expect("removed");
    // The leader ignores the forwarding header if an ordinary client sets it.
    let mut forged = Request::new(RemoveReplicaRequest {
        id: followers[0],
        actor: "bob".to_owned(),
        ..RemoveReplicaRequest::default()
    });
    let named = MetadataValue::from_bytes(b"spiffe://trimtab/operator/bob");
    (forged.metadata_mut()).insert_bin("trimtab-forwarded-for-bin", named);
    let mut client = ClusterClient::new(cluster.channel_as(leader, "operator/ann"));
    client.remove_replica(forged).await.expect("removed");
    let status = cluster.operator_for(leader).cluster_status().await;
    let changes = status.expect("a status").changes;
    let authors = changes
        .iter()
        .map(|change| (&*change.actor, &*change.identity));
    assert_eq!(authors.collect::<Vec<_>>(), [("bob", ANN), ("bob", ANN)]);
}

const CART: &str = "spiffe://trimtab/service/cart";

/// Connects as `service/cart`, and returns the error if the TLS handshake fails.
async fn rejection(cluster: &Cluster, address: SocketAddr) -> Option<String> {
    let credentials = cluster.certificates().credentials("service/cart");
    let stream = TcpStream::connect(address).await.expect("it listens");
    let connected = connect(stream, "127.0.0.1", &credentials, Expected::HostName).await;
    connected.err().map(|error| error.to_string())
}

/// Reads a stream until it ends.
async fn ended<T>(mut stream: Streaming<T>) {
    let reading = async { while let Ok(Some(_)) = stream.message().await {} };
    timeout(WAIT_TIMEOUT, reading)
        .await
        .expect("the stream ends");
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_client_loses_its_streams_on_all_replicas_and_cannot_return() {
    let cluster = Cluster::start_secure(3).await;
    cluster.register(1, "cart", "v1", "of-operator").await;
    let request = RegisterRequest {
        service: "cart".to_owned(),
        instance: Some(Instance {
            id: "a".to_owned(),
            group: "v1".to_owned(),
            address: address_of("a"),
            ..Instance::default()
        }),
        ..RegisterRequest::default()
    };
    let mut registration = RegistrationClient::new(cluster.channel_as(1, "service/cart"));
    let registered = registration.register(request).await.expect("registered");
    let lease = registered.into_inner().lease;
    let mut streams = Vec::new();
    for id in 1..=3 {
        let channel = cluster.channel_as(id, "service/cart");
        let hello = WatchRequest {
            kind: Some(Kind::Hello(Hello {
                caller_id: format!("cart-{id}"),
                secret: 1,
                ..Hello::default()
            })),
        };
        let requests = tokio_stream::iter([hello]).chain(tokio_stream::pending());
        let watched = DiscoveryClient::new(channel.clone()).watch(requests).await;
        let mut watch = watched.expect("a stream").into_inner();
        watch.message().await.expect("welcome");
        let keepalive = KeepaliveRequest {
            leases: vec![LeaseRef {
                service: "cart".to_owned(),
                instance_id: "a".to_owned(),
                lease,
            }],
            ..KeepaliveRequest::default()
        };
        let requests = tokio_stream::iter([keepalive]).chain(tokio_stream::pending());
        let renewed = RegistrationClient::new(channel).keepalive(requests).await;
        let mut keepalives = renewed.expect("a stream").into_inner();
        keepalives.message().await.expect("a response");
        streams.push((watch, keepalives));
    }

    let channel = cluster.channel_as(2, "service/web");
    let (mut other, _) = Watch::open_with(DiscoveryClient::new(channel), "web").await;
    let mut reported = async || match other.next_response().await.kind {
        Some(ResponseKind::Revoked(revoked)) => revoked.identities,
        answer => panic!("{answer:?}"),
    };
    assert_eq!(reported().await, [""; 0]);

    let operator = cluster.operator().with_author("bob", "its key was stolen");
    let revoked = operator.revoke(CART, false).await.expect("revoked");
    assert_eq!(
        (revoked.connections, &*revoked.instances),
        (4, &["cart/a".to_owned()][..])
    );
    assert_eq!(reported().await, [CART]);
    let left = operator
        .describe("cart")
        .await
        .expect("a response")
        .instances;
    assert_eq!(left.len(), 1, "{left:?}");
    for (watch, keepalives) in streams {
        ended(watch).await;
        ended(keepalives).await;
    }
    for id in 1..=3 {
        for address in [cluster.address(id), cluster.xds_address(id)] {
            let reason = rejection(&cluster, address).await.expect("refused");
            assert!(reason.contains("revoked"), "{reason}");
        }
    }
    let revoked = operator.revoked().await.expect("a list");
    let change = revoked[0].change();
    assert_eq!((&*revoked[0].identity, &*change.identity), (CART, ANN));

    assert!(
        operator
            .undo_revocation(CART, false)
            .await
            .expect("restored")
            .changed
    );
    let accepted = async || rejection(&cluster, cluster.address(2)).await;
    eventually("the client to be accepted again", accepted, Option::is_none).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_accepts_a_new_certificate_and_keeps_rejecting_the_stolen_one() {
    let mut cluster = Cluster::start_secure(1).await;
    assert_eq!(rejection(&cluster, cluster.address(1)).await, None);
    let operator = cluster.operator();
    operator.revoke(CART, false).await.expect("revoked");
    let restored = operator.restore(CART).await.expect("restored");
    assert!(restored.changed && restored.accepts_from.is_some());

    cluster.stop(1).await;
    cluster.restart(1).await;
    cluster.wait_until_all_ready().await;
    let stolen = rejection(&cluster, cluster.address(1))
        .await
        .expect("refused");
    assert!(stolen.contains("revoked"), "{stolen}");

    // Instances need the cutoff too, to reject the stolen key's requests.
    let channel = cluster.channel_as(1, "service/web");
    let (mut other, _) = Watch::open_with(DiscoveryClient::new(channel), "web").await;
    let Some(ResponseKind::Revoked(list)) = other.next_response().await.kind else {
        panic!("no revocation list");
    };
    assert!(list.identities.is_empty() && list.issued_before.contains_key(CART));

    let certificates = cluster.certificates();
    let directory = certificates.dir_for("service/cart");
    certificates.issue(
        "service/cart",
        SystemTime::now(),
        Duration::from_secs(3_600),
        &directory,
    );
    assert_eq!(rejection(&cluster, cluster.address(1)).await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn job_that_is_not_connected_has_an_alarm_until_it_uses_a_new_certificate() {
    const DAY: Duration = Duration::from_secs(86_400);
    let cluster = Cluster::start_secure(3).await;
    let connect_once = async |id, role: &str, age, lifetime| {
        let certificates = cluster.certificates();
        certificates.issue(
            role,
            SystemTime::now() - age,
            lifetime,
            &certificates.dir_for(role),
        );
        let mut client = ClusterClient::new(cluster.channel_as(id, role));
        client
            .get_replica_id(GetReplicaIdRequest {})
            .await
            .expect("connected");
    };
    let alarms = async || {
        let status = cluster.operator().cluster_status().await.expect("a status");
        trimtab_tests::alarms::text(&status.alarms)
    };

    connect_once(1, "backup/daily", DAY * 5, DAY * 6).await;
    connect_once(1, "backup/cron", DAY * 85, DAY * 90).await;
    let expected = "the latest certificate that spiffe://trimtab/backup/cron has used expires";
    eventually("the alarm", alarms, |text| {
        text.contains(expected) && !text.contains("daily")
    })
    .await;

    connect_once(2, "backup/cron", Duration::ZERO, DAY * 90).await;
    eventually("the alarm to resolve", alarms, |text| {
        !text.contains("backup/")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_cannot_revoke_itself_or_a_member() {
    let cluster = Cluster::start_secure(1).await;
    let operator = cluster.operator();
    for (identity, reason) in [
        (ANN, "your own identity"),
        ("spiffe://trimtab/replica/1", "which is still a member"),
        ("cart", "must be an identity"),
        ("spiffe://corp/service/cart", "has no role"),
        ("dns:cart.corp", "has no role"),
    ] {
        let rejected = operator.revoke(identity, false).await.expect_err(identity);
        assert!(rejected.to_string().contains(reason), "{rejected}");
    }
    let other = operator.revoke("spiffe://trimtab/replica/2", false).await;
    let other = other.expect("replica 2 is no member");
    assert!(other.changed && other.is_replica);
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_instance_only_raises_an_alarm_while_the_registry_is_unused() {
    let mut cluster = Cluster::start_secure(1).await;
    cluster.register(1, "catalog", "v1", "a").await;
    cluster.register(1, "catalog", "v2", "b").await;
    // Restart to skip the warmup period, when instances may still use a previous cluster's ID.
    cluster.stop(1).await;
    cluster.restart(1).await;
    cluster.wait_until_all_ready().await;
    let mut cart = RegistrationClient::new(cluster.channel_as(1, "service/cart"));
    let request = DeregisterRequest {
        cluster_id: 0xbad,
        ..DeregisterRequest::default()
    };
    cart.deregister(request).await.expect_err("another cluster");
    let operator = cluster.operator();
    let alarms = async || {
        operator
            .describe("catalog")
            .await
            .expect("described")
            .alarms
    };
    let reported = trimtab_tests::alarms::text(&alarms().await);
    let client = "(0000000000000bad): spiffe://trimtab/service/cart at 127.";
    assert!(reported.contains(client), "{reported}");

    let switch = ServiceShift::new("catalog", ShiftTarget::SwitchTo("v2".to_owned()));
    let options = ChangeOptions::default();
    operator.shift(&[switch], &options).await.expect("switched");
    let reported = trimtab_tests::alarms::text(&alarms().await);
    assert!(!reported.contains(client), "{reported}");
}
