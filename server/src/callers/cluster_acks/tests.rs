//! Tests for merging responses from multiple replicas.

use std::time::Duration;

use super::*;
use crate::callers::connected::ConnectedCallers;
use crate::callers::wait_after_loss::CLIENT_RECONNECT_WINDOW;

fn catalog() -> ServiceName {
    ServiceName::parse("catalog").expect("valid")
}

fn v1() -> GroupName {
    GroupName::parse("v1").expect("valid")
}

fn ack(caller: &str, replica: ReplicaId, revision: u64) -> CallerAck {
    CallerAck {
        caller_id: caller.to_owned(),
        service: catalog().to_string(),
        replica: replica.0,
        revision,
        ..CallerAck::default()
    }
}

fn outage(replica: ReplicaId, age: Duration) -> Loss {
    Loss {
        replica,
        cause: Cause::Hung,
        is_outage: true,
        age,
        ..Loss::default()
    }
}

#[test]
fn moved_caller_counts_once_with_its_newest_ack() {
    let mut cluster = ClusterAcks::default();
    cluster.add_ack(ack("w1", ReplicaId(1), 9));
    cluster.add_ack(ack("w1", ReplicaId(2), 4));
    cluster.add_ack(ack("w2", ReplicaId(2), 4));
    let acks = cluster.acks(&[catalog()], 9);
    assert_eq!((acks.callers, acks.confirmed()), (2, 1));
    assert_eq!(acks.laggards, vec![ack("w2", ReplicaId(2), 4)]);
    assert!(!acks.is_complete());
    assert!(cluster.acks(&[catalog()], 4).is_complete());
}

#[test]
fn acking_for_a_caller_requires_its_secret() {
    let mut cluster = ClusterAcks::default();
    for (secret, revision) in [(1, 7), (2, 9)] {
        let callers = ConnectedCallers::default();
        let stream = callers.connect_client("w1".to_owned(), secret, "web".to_owned());
        callers.subscribe(stream, catalog());
        callers.confirm(stream, &catalog(), revision);
        let acks = callers.service_acks(Duration::ZERO, &catalog());
        acks.into_iter().for_each(|ack| cluster.add_ack(ack));
    }
    let acks = cluster.acks(&[catalog()], 9);
    assert_eq!((acks.callers, acks.confirmed()), (2, 1));
    assert_eq!(acks.laggards[0].revision, 7);
}

#[test]
fn in_flight_requests_are_deduplicated_across_replicas() {
    let mut cluster = ClusterAcks::default();
    assert!(cluster.is_idle(&catalog(), &v1()));
    for (caller_id, requests) in [("w1", 3), ("w2", 1), ("w1", 2)] {
        cluster.add_in_flight(RequestsInFlight {
            caller_id: caller_id.to_owned(),
            name: caller_id.to_owned(),
            service: catalog().to_string(),
            group: v1().to_string(),
            requests,
        });
    }
    assert_eq!(cluster.in_flight(&catalog(), &v1()), [("w1", 3), ("w2", 1)]);
    assert!(!cluster.is_idle(&catalog(), &v1()));
}

#[test]
fn group_is_not_idle_while_a_caller_has_reported_nothing_yet() {
    let mut cluster = ClusterAcks::default();
    cluster.add_ack(ack("w1", ReplicaId(1), 0));
    assert!(!cluster.is_idle(&catalog(), &v1()));
    cluster.add_ack(ack("w1", ReplicaId(1), 9));
    assert!(cluster.is_idle(&catalog(), &v1()));
}

#[test]
fn waits_for_callers_on_a_newly_added_replica() {
    let mut cluster = ClusterAcks::default();
    let response = AcksResponse {
        members: vec![3],
        ..AcksResponse::default()
    };
    cluster.add_response(ReplicaId(2), response);
    let acks = cluster.acks(&[catalog()], 9);
    assert!(acks.reasons_to_wait[0].contains("replica 3 was just added"));
    cluster.add_response(ReplicaId(3), AcksResponse::default());
    assert!(cluster.acks(&[catalog()], 9).is_complete());
}

#[test]
fn unresponsive_replica_blocks_at_first_then_only_warns() {
    for (age, is_complete) in [(Duration::ZERO, false), (CLIENT_RECONNECT_WINDOW, true)] {
        let mut cluster = ClusterAcks::default();
        cluster.add_outage(outage(ReplicaId(3), age));
        let acks = cluster.acks(&[catalog()], 9);
        assert_eq!(acks.is_complete(), is_complete);
        let reported: Vec<String> = acks
            .warnings()
            .chain(acks.reasons_to_wait.clone())
            .collect();
        assert_eq!(reported.len(), 1);
        assert!(reported[0].starts_with("replica 3 is not responding"));
    }
}

#[test]
fn outage_seen_only_by_a_peer_does_not_block() {
    let mut cluster = ClusterAcks::default();
    let response = AcksResponse {
        losses: vec![(&outage(ReplicaId(3), Duration::ZERO)).into()],
        ..AcksResponse::default()
    };
    cluster.add_response(ReplicaId(2), response);
    assert!(!cluster.acks(&[catalog()], 9).is_complete());
    cluster.add_response(ReplicaId(3), AcksResponse::default());
    assert!(cluster.acks(&[catalog()], 9).is_complete());
}
