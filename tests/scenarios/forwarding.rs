//! Every replica accepts every request, and no acknowledged write is lost.

use futures_util::future::{join, join_all};
use tokio::net::TcpListener;
use tonic::Code;
use trimtab_admin::change::{ChangeOptions, ServiceShift, ShiftTarget};
use trimtab_client::{Error, Reason};
use trimtab_proto::v1::{
    InstanceStatus, LeaseRef, ResolveRequest, SetStatusRequest, View, resolve_response,
};
use trimtab_registry::replica::ReplicaId;
use trimtab_server::node::Node;
use trimtab_tests::address::unused_address;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::eventually;
use trimtab_tests::harness::Harness;
use trimtab_tests::harness::config_at;

/// Performs a linearizable read of a service's view on replica `id`.
async fn resolve(cluster: &Cluster, id: u64, service: &str) -> View {
    let request = ResolveRequest {
        service: service.to_owned(),
        linearizable: true,
        known_revision: 0,
    };
    let response = cluster.discovery(id).resolve(request).await;
    match response.expect("resolved").into_inner().result {
        Some(resolve_response::Result::View(update)) => {
            assert_eq!(update.checksum, trimtab_proto::checksum(&update.view));
            prost::Message::decode(update.view).expect("a view")
        }
        other => panic!("expected a view, got {other:?}"),
    }
}

fn ids(view: &View) -> Vec<&str> {
    view.instances.iter().map(|i| i.id.as_str()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_to_any_replica_are_visible_on_all() {
    let cluster = Cluster::start(3).await;
    for id in cluster.running() {
        let response = cluster
            .register(id, "catalog", "v1", &format!("i{id}"))
            .await;
        assert!(response.lease > 0);
        // The replica that accepted the write must reflect it even in a non-linearizable read.
        let own = ResolveRequest {
            service: "catalog".to_owned(),
            ..ResolveRequest::default()
        };
        let answer_now = cluster.discovery(id).resolve(own).await.expect("resolved");
        match answer_now.into_inner().result {
            Some(resolve_response::Result::View(update)) => {
                assert!(update.revision >= response.revision);
            }
            other => panic!("expected a view, got {other:?}"),
        }
    }
    let mut views = Vec::new();
    for id in cluster.running() {
        views.push(resolve(&cluster, id, "catalog").await);
    }
    assert_eq!(ids(&views[0]), ["i1", "i2", "i3"]);
    assert!(views.iter().all(|view| *view == views[0]));
}

/// Followers forward concurrent requests in batches, which must not mix up their results.
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_requests_succeed_and_fail_independently() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.running().into_iter().find(|id| *id != leader);
    let follower = follower.expect("three replicas");
    let registered = join_all((0..100).map(|number| {
        let (cluster, id) = (&cluster, format!("i{number}"));
        async move { cluster.register(follower, "catalog", "v1", &id).await.lease }
    }));
    let rejected = join_all((0..100).map(|number| {
        let lease = LeaseRef {
            service: "catalog".to_owned(),
            instance_id: format!("nobody-{number}"),
            lease: 1,
        };
        let request = SetStatusRequest {
            lease: Some(lease),
            status: InstanceStatus::Draining.into(),
            ..SetStatusRequest::default()
        };
        let mut client = cluster.registration(follower);
        async move { client.set_status(request).await.expect_err("has no lease") }
    }));
    let (mut leases, rejected) = join(registered, rejected).await;
    leases.sort_unstable();
    leases.dedup();
    assert_eq!(leases.len(), 100);
    for (number, status) in rejected.iter().enumerate() {
        assert_eq!(status.code(), Code::NotFound);
        let name = format!("nobody-{number}");
        assert!(status.message().contains(&name), "{status:?}");
    }
    let view = resolve(&cluster, follower, "catalog").await;
    assert_eq!(view.instances.len(), 100);
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_continue_after_leader_loss_and_the_old_leader_catches_up() {
    let mut cluster = Cluster::start(3).await;
    cluster.register(1, "catalog", "v1", "before").await;
    let leader = cluster.leader().await;
    cluster.stop(leader).await;

    let other = cluster.running()[0];
    cluster.register(other, "catalog", "v1", "during").await;

    cluster.restart(leader).await;
    cluster.wait_until_all_ready().await;
    let view = resolve(&cluster, leader, "catalog").await;
    assert_eq!(ids(&view), ["before", "during"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn all_replicas_restart_from_their_disks() {
    let mut cluster = Cluster::start(3).await;
    cluster.register(1, "catalog", "v1", "i1").await;
    cluster.register(2, "catalog", "v2", "i2").await;
    let switch = ServiceShift::new("catalog", ShiftTarget::SwitchTo("v2".to_owned()));
    let outcome = cluster
        .operator()
        .shift(&[switch], &ChangeOptions::default())
        .await
        .expect("switched");
    let before = resolve(&cluster, 1, "catalog").await;
    assert_eq!(before.route_revision, outcome.revision);

    for id in cluster.running() {
        cluster.stop(id).await;
    }
    for id in 1..=3 {
        cluster.restart(id).await;
    }
    cluster.wait_until_all_ready().await;
    for id in cluster.running() {
        assert_eq!(resolve(&cluster, id, "catalog").await, before);
    }
    let history = cluster
        .operator()
        .history("catalog", None)
        .await
        .expect("history");
    assert_eq!(history.changes.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn lagging_replica_catches_up_from_a_snapshot() {
    let mut cluster = Harness::replicas(3)
        .flags(&["--snapshot-count=20"])
        .start()
        .await;
    let away = *cluster.running().iter().max().expect("three replicas");
    cluster.stop(away).await;
    let here = cluster.running()[0];
    for number in 0..100 {
        cluster
            .register(here, "catalog", "v1", &format!("i{number}"))
            .await;
    }
    cluster.restart(away).await;
    cluster.wait_until_all_ready().await;
    let there = resolve(&cluster, away, "catalog").await;
    assert_eq!(there.instances.len(), 100);
    assert_eq!(there, resolve(&cluster, here, "catalog").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn quorum_loss_rejects_writes_but_serves_reads() {
    let mut cluster = Cluster::start(3).await;
    cluster.register(1, "catalog", "v1", "i1").await;
    let last = 3;
    for id in 1..last {
        cluster.stop(id).await;
    }
    let read = ResolveRequest {
        service: "catalog".to_owned(),
        ..ResolveRequest::default()
    };
    let response = eventually(
        "an answer that is marked as possibly stale",
        async || {
            let response = cluster.discovery(last).resolve(read.clone()).await;
            response.expect("reads go on").into_inner()
        },
        |response| response.possibly_stale,
    )
    .await;
    assert!(matches!(
        response.result,
        Some(resolve_response::Result::View(_))
    ));
    let switch = ServiceShift::new("catalog", ShiftTarget::SwitchTo("v1".to_owned()));
    let rejected = cluster
        .operator_for(last)
        .shift(&[switch], &ChangeOptions::default())
        .await
        .expect_err("no quorum");
    let Error::Unavailable { errors, .. } = &rejected else {
        panic!("{rejected}");
    };
    let reason = errors.iter().next().and_then(|error| error.reason);
    assert_eq!(reason, Some(Reason::NoQuorum), "{rejected}");
}

#[tokio::test(flavor = "multi_thread")]
async fn config_can_change_addresses_but_not_membership() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let start = async |members: &[u64]| {
        let listener = TcpListener::bind(unused_address())
            .await
            .expect("a free port");
        let address = listener.local_addr().expect("bound");
        let mut config = config_at(address, directory.path());
        for id in members {
            config
                .members
                .insert(ReplicaId(*id), format!("127.0.0.1:{id}"));
        }
        Node::start_on(listener, config).await
    };
    let first = start(&[]).await.expect("starts");
    first.ready().await.expect("serves");
    first.shutdown().await;

    let moved = start(&[]).await.expect("starts elsewhere");
    moved.ready().await.expect("serves");
    moved.shutdown().await;

    // Once a cluster exists, membership comes from the log. The config only supplies addresses.
    let alone = start(&[2, 3]).await.expect("starts");
    alone.ready().await.expect("the replica is the only member");
    alone.shutdown().await;
}
