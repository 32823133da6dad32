//! Tests for caller counting and ack tracking.

use super::*;

fn service(name: &str) -> ServiceName {
    ServiceName::parse(name).expect("valid")
}

fn at(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

#[test]
fn reconnected_caller_counts_once_with_its_highest_revision() {
    let callers = ConnectedCallers::default();
    let catalog = service("catalog");
    let old = callers.connect("w1".to_owned(), "web".to_owned(), CallerKind::client());
    callers.subscribe(old, catalog.clone());
    callers.confirm(old, &catalog, 7);
    callers.confirm(old, &catalog, 5);
    let new = callers.connect("w1".to_owned(), "web".to_owned(), CallerKind::client());
    callers.subscribe(new, catalog.clone());

    let seen = callers.service_acks(at(0), &catalog);
    assert_eq!(seen.len(), 1);
    assert_eq!(seen[0].revision, 7);

    callers.disconnect(old);
    assert_eq!(callers.service_acks(at(0), &catalog)[0].revision, 0);
    callers.unsubscribe(new, &catalog);
    assert!(callers.service_acks(at(0), &catalog).is_empty());
}

#[test]
fn caller_with_broken_stream_counts_for_three_seconds() {
    let callers = ConnectedCallers::default();
    let catalog = service("catalog");
    let known = |now| {
        let all = callers.service_acks(now, &catalog).into_iter();
        all.map(|caller| (caller.caller_id, caller.revision))
            .collect::<Vec<_>>()
    };
    for (id, confirmed) in [("w1", 7), ("w2", 8)] {
        let connection = callers.connect(id.to_owned(), "web".to_owned(), CallerKind::client());
        callers.subscribe(connection, catalog.clone());
        callers.confirm(connection, &catalog, confirmed);
        match id {
            "w1" => callers.mark_broken(at(10), connection, None),
            _ => callers.disconnect(connection),
        }
    }
    assert_eq!(callers.count(), 0);
    assert_eq!(known(at(10)), [("w1".to_owned(), 7)]);
    assert_eq!(
        known(at(10) + RECONNECT_GRACE - Duration::from_millis(1)).len(),
        1
    );
    assert_eq!(known(at(10) + RECONNECT_GRACE), []);
}

#[test]
fn caller_that_leaves_a_replica_without_a_leader_counts_for_8_seconds() {
    let (callers, at) = (ConnectedCallers::default(), Duration::from_secs);
    let catalog = ServiceName::parse("catalog").unwrap();
    let connection = callers.connect("w".to_owned(), "web".to_owned(), CallerKind::client());
    callers.subscribe(connection, catalog.clone());
    callers.expect_reconnects(at(10));
    callers.mark_broken(at(10), connection, None);
    let known = [17, 18].map(|second| callers.service_acks(at(second), &catalog).len());
    assert_eq!(known, [1, 0]);
}

#[test]
fn nack_is_reported_until_a_newer_revision_is_acknowledged() {
    let callers = ConnectedCallers::default();
    let catalog = service("catalog");
    let kind = CallerKind {
        name: "gRPC Go 1.80".to_owned(),
        protocol: "xds",
        ..CallerKind::client()
    };
    let connection = callers.connect("w1".to_owned(), "web".to_owned(), kind);
    let known = || callers.service_acks(at(0), &catalog).pop();
    callers.record_nack(connection, &catalog, "not followed".to_owned());
    callers.subscribe(connection, catalog.clone());
    assert_eq!(
        known().map(|caller| caller.nack_message),
        Some(String::new())
    );
    callers.confirm(connection, &catalog, 7);
    callers.record_nack(connection, &catalog, "no such policy".to_owned());
    let rejected = known().expect("followed");
    assert_eq!(rejected.nack_message, "no such policy");
    assert_eq!(
        (rejected.revision, rejected.kind.as_str()),
        (7, "gRPC Go 1.80")
    );
    let caller_stats = callers.caller_stats();
    assert_eq!(
        (
            caller_stats.by_protocol["xds"],
            caller_stats.nacking,
            caller_stats.nacks
        ),
        (1, 1, 1)
    );
    callers.confirm(connection, &catalog, 8);
    assert_eq!(
        known().map(|caller| caller.nack_message),
        Some(String::new())
    );
}

#[test]
fn callers_that_are_furthest_behind_are_named() {
    let (callers, catalog) = (ConnectedCallers::default(), service("catalog"));
    for number in 0..NAMED_MAX + 500 {
        let caller = callers.connect_client(format!("w{number}"), 5, String::new());
        callers.subscribe(caller, catalog.clone());
        let revision = if number == 1_200 { 7 } else { 9 };
        callers.confirm(caller, &catalog, revision);
    }
    let acks = callers.service_acks(at(0), &catalog);
    let named = acks.iter().filter(|ack| !ack.caller_id.is_empty());
    assert_eq!(named.clone().count(), NAMED_MAX);
    let lagging = named
        .filter(|ack| ack.revision == 7)
        .map(|ack| &*ack.caller_id);
    assert_eq!(lagging.collect::<Vec<_>>(), ["w1200"]);
    let keys: BTreeSet<u64> = (acks.iter())
        .map(|ack| process_key(&ack.caller_id, ack.secret))
        .collect();
    let ids = (0..NAMED_MAX + 500).map(|number| process_key(&format!("w{number}"), 5));
    assert_eq!(keys, ids.collect());
}

#[test]
fn ack_without_subscription_is_ignored() {
    let callers = ConnectedCallers::default();
    let connection = callers.connect("w1".to_owned(), "web".to_owned(), CallerKind::client());
    callers.confirm(connection, &service("cart"), 7);
    assert!(callers.service_acks(at(0), &service("cart")).is_empty());
}

#[test]
fn identity_with_too_many_broken_streams_hides_only_its_own_callers() {
    let callers = ConnectedCallers::default();
    let open_and_break = |now, identity: &str, services: Vec<String>| {
        let connection = callers.connect_client(identity.to_owned(), 1, String::new());
        for name in services {
            callers.subscribe(connection, service(&name));
        }
        callers.mark_broken(now, connection, Some(&identity.into()));
    };
    let callers = |now| callers.count_acks(now, &service("catalog"), 0).callers;
    let many = (0..BROKEN_ENTRIES_MAX).map(|number| format!("s{number}"));
    open_and_break(at(0), "eve", many.collect());
    for identity in ["eve", "web"] {
        open_and_break(at(1), identity, vec!["catalog".to_owned()]);
    }
    assert_eq!(callers(at(1)), 1);
    open_and_break(at(3), "eve", vec!["catalog".to_owned()]);
    assert_eq!(callers(at(3)), 2);
}
