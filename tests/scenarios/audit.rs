//! Every replica's audit log records each change, along with the client's authenticated identity.

use std::fs;
use std::io::{Read, Write};

use serde_json::Value;
use trimtab_admin::change::{ChangeOptions, ServiceShift, ShiftTarget};
use trimtab_proto::v1::discovery_client::DiscoveryClient;
use trimtab_proto::v1::registration_client::RegistrationClient;
use trimtab_proto::v1::routing_client::RoutingClient;
use trimtab_proto::v1::{Alarm, AlarmKind};
use trimtab_proto::v1::{
    DeregisterRequest, Instance, LeaseRef, ListServicesRequest, RegisterRequest, ShiftRequest,
};
use trimtab_tests::cluster::{Cluster, address_of};
use trimtab_tests::eventually::eventually;

/// Parses a replica's audit log, skipping any partially written line.
fn lines(cluster: &Cluster, id: u64) -> Vec<Value> {
    let text = fs::read_to_string(cluster.audit_file(id)).unwrap_or_default();
    let lines = text.lines().map(serde_json::from_str);
    lines.filter_map(Result::ok).collect()
}

/// Returns the audit entries that record a committed change.
fn changes(cluster: &Cluster, id: u64) -> Vec<Value> {
    let mut lines = lines(cluster, id);
    lines.retain(|line| !line["revision"].is_null());
    lines
}

/// Waits until every replica has logged the same `count` changes, and returns them.
async fn changes_of_all(cluster: &Cluster, count: usize) -> Vec<Value> {
    let read = async || cluster.running().into_iter().map(|id| changes(cluster, id));
    let read = async || read().await.collect::<Vec<_>>();
    let all = eventually("all files to have the changes", read, |all| {
        all.iter().all(|changes| changes.len() >= count)
    })
    .await;
    assert!(all.iter().all(|changes| *changes == all[0]), "{all:#?}");
    assert_eq!(all[0].len(), count, "{all:#?}");
    all[0].clone()
}

async fn switch(cluster: &Cluster, replica: u64, group: &str) {
    let switch = ServiceShift::new("catalog", ShiftTarget::SwitchTo(group.to_owned()));
    let mut options = ChangeOptions::default();
    options.actor = "bob".to_owned();
    options.reason = "release 42".to_owned();
    options.redeploy = true;
    let operator = cluster.operator_for(replica);
    operator.shift(&[switch], &options).await.expect("switched");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_replica_logs_each_change_exactly_once() {
    let mut cluster = Cluster::start_secure(3).await;
    cluster.register(1, "catalog", "v1", "a").await;
    cluster.register(2, "catalog", "v2", "b").await;
    switch(&cluster, 3, "v2").await;
    let operator = cluster.operator().with_author("bob", "stolen");
    let revoked = operator
        .revoke("spiffe://trimtab/service/cart", false)
        .await;
    assert!(revoked.expect("revoked").changed);
    let changes = changes_of_all(&cluster, 5).await;
    let kinds: Vec<&Value> = changes.iter().map(|change| &change["kind"]).collect();
    let expected = ["registered", "created", "registered", "switch", "cluster"];
    assert_eq!(kinds, expected);
    let ann = "spiffe://trimtab/operator/ann";
    for change in &changes[3..] {
        assert_eq!(
            (&change["identity"], &change["actor"]),
            (&ann.into(), &"bob".into())
        );
    }
    assert_eq!(changes[3]["weights"]["v2"], 10_000);

    // Replaying the Raft log after a restart must not duplicate audit entries.
    cluster.stop(2).await;
    switch(&cluster, 1, "v1").await;
    cluster.restart(2).await;
    switch(&cluster, 1, "v2").await;
    changes_of_all(&cluster, 7).await;

    // Simulate log rotation.
    for id in 1..=3 {
        let file = cluster.audit_file(id);
        fs::rename(&file, file.with_extension("old")).expect("moved");
    }
    switch(&cluster, 1, "v1").await;
    changes_of_all(&cluster, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn registrations_and_removals_are_logged() {
    let cluster = Cluster::start_secure(1).await;
    let mut cart = RegistrationClient::new(cluster.channel_as(1, "service/cart"));
    let mut leases = Vec::new();
    for id in ["a", "b"] {
        let request = RegisterRequest {
            service: "cart".to_owned(),
            instance: Some(Instance {
                id: id.to_owned(),
                group: "v1".to_owned(),
                address: address_of(id),
                ..Instance::default()
            }),
            // The minimum TTL, so that `b` expires quickly.
            ttl: Some(prost_types::Duration {
                seconds: 3,
                nanos: 0,
            }),
            ..RegisterRequest::default()
        };
        let registered = cart.register(request).await.expect("registered");
        leases.push(registered.into_inner().lease);
    }
    let deregister = DeregisterRequest {
        lease: Some(LeaseRef {
            service: "cart".to_owned(),
            instance_id: "a".to_owned(),
            lease: leases[0],
        }),
        cluster_id: 0,
        exit_code: None,
    };
    let mut operator = cluster.registration(1);
    let deregistered = operator.deregister(deregister).await;
    deregistered.expect("deregistered");

    let lines = changes_of_all(&cluster, 5).await;
    let of_instances = lines.iter().filter(|line| !line["instance"].is_null());
    let found: Vec<[&Value; 3]> = of_instances
        .map(|line| {
            assert_eq!(
                (&line["service"], &line["group"]),
                (&"cart".into(), &"v1".into())
            );
            let id = line["instance"].as_str().expect("an id");
            assert_eq!(line["address"], address_of(id));
            [&line["kind"], &line["instance"], &line["identity"]]
        })
        .collect();
    let (cart, ann) = (
        "spiffe://trimtab/service/cart",
        "spiffe://trimtab/operator/ann",
    );
    let expected = [
        ["registered", "a", cart],
        ["registered", "b", cart],
        ["deregistered", "a", ann],
        ["expired", "b", cart],
    ];
    assert_eq!(found, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn denied_requests_are_logged_with_the_identity() {
    let cluster = Cluster::start_secure(1).await;
    let mut client = RoutingClient::new(cluster.channel_as(1, "service/cart"));
    for _ in 0..3 {
        let rejected = client.shift(ShiftRequest::default()).await;
        rejected.expect_err("a service changes no routes");
    }
    let read = async || lines(&cluster, 1);
    let lines = eventually("a line", read, |lines| !lines.is_empty()).await;
    assert_eq!(lines.len(), 1, "{lines:#?}");
    let line = &lines[0];
    assert_eq!(line["identity"], "spiffe://trimtab/service/cart");
    assert_eq!(
        (&line["kind"], &line["request"]),
        (&"denied".into(), &"Shift".into())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_requests_and_revoked_connections_log_the_client_address() {
    let cluster = Cluster::start_secure(1).await;
    let cart = "spiffe://trimtab/service/cart";
    let revoked = cluster.operator().revoke(cart, false).await;
    assert!(revoked.expect("revoked").changed);
    let mut client = DiscoveryClient::new(cluster.channel_as(1, "service/cart"));
    let rejected = client.list_services(ListServicesRequest::default()).await;
    rejected.expect_err("it is revoked");
    let of = |identity: &str, kind: &str, request: &str| {
        let lines = lines(&cluster, 1).into_iter();
        let mut lines = lines.filter(|line| line["identity"] == identity && line["kind"] == kind);
        lines.find(|line| line["request"] == request)
    };
    let read = async || {
        let revoke = of("spiffe://trimtab/operator/ann", "requested", "Revoke");
        (revoke, of(cart, "denied", "connection"))
    };
    let (revoke, connection) = eventually("both lines", read, |(revoke, connection)| {
        revoke.is_some() && connection.is_some()
    })
    .await;
    for line in [revoke, connection].into_iter().flatten() {
        let address = line["address"].as_str().expect("an address");
        assert!(address.starts_with("127."), "{line}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unwritable_audit_log_raises_an_alarm_without_blocking_changes() {
    let cluster = Cluster::start_secure(1).await;
    let file = cluster.audit_file(1);
    fs::create_dir(&file).expect("created");
    cluster.register(1, "catalog", "v1", "a").await;
    let alarms = async || {
        cluster
            .operator()
            .cluster_status()
            .await
            .expect("a status")
            .alarms
    };
    let is_raised = |alarms: &Vec<Alarm>| {
        alarms
            .iter()
            .any(|alarm| alarm.kind() == AlarmKind::AuditLogFailing)
    };
    eventually("an alarm", alarms, is_raised).await;
    fs::remove_dir(&file).expect("removed");
    eventually("no alarm", alarms, |alarms| !is_raised(alarms)).await;
    assert_eq!(changes(&cluster, 1).len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_audit_log_raises_an_alarm_without_blocking_changes() {
    let cluster = Cluster::start_secure(1).await;
    let file = cluster.audit_file(1);
    let created = std::process::Command::new("mkfifo").arg(&file).status();
    assert!(created.expect("mkfifo runs").success());
    let pipe = fs::File::options().read(true).write(true).open(&file);
    let mut pipe = pipe.expect("opened");
    rustix::io::ioctl_fionbio(&pipe, true).expect("set");
    assert!((0..1 << 24).any(|_| pipe.write(b"\n").is_err()));

    cluster.register(1, "catalog", "v1", "a").await;
    let alarms = async || {
        let status = cluster.operator().cluster_status().await;
        Vec::from_iter(status.expect("a status").alarms.iter().map(Alarm::kind))
    };
    let failing = AlarmKind::AuditLogFailing;
    eventually("an alarm", alarms, |kinds| kinds.contains(&failing)).await;
    cluster.register(1, "catalog", "v1", "b").await;
    pipe.read_exact(&mut [0; 8_192]).expect("read");
    eventually("no alarm", alarms, |kinds| !kinds.contains(&failing)).await;
}
