//! Tests which callers count, and which revisions they have.

use super::*;

fn service(name: &str) -> ServiceName {
    ServiceName::parse(name).expect("valid")
}

fn at(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

#[test]
fn watcher_counts_once_after_reconnects_and_its_revision_never_decreases() {
    let watchers = Watchers::default();
    let catalog = service("catalog");
    let old = watchers.connect("w1".to_owned(), "web".to_owned(), String::new());
    watchers.subscribe(old, catalog.clone());
    watchers.confirm(old, &catalog, 7);
    watchers.confirm(old, &catalog, 5);
    let new = watchers.connect("w1".to_owned(), "web".to_owned(), String::new());
    watchers.subscribe(new, catalog.clone());

    let seen = watchers.confirmations(at(0), &catalog);
    assert_eq!(seen.len(), 1);
    assert_eq!(seen[0].revision, 7);

    watchers.disconnect(old);
    assert_eq!(watchers.confirmations(at(0), &catalog)[0].revision, 0);
    watchers.unsubscribe(new, &catalog);
    assert!(watchers.confirmations(at(0), &catalog).is_empty());
}

#[test]
fn watcher_with_broken_stream_counts_for_three_seconds() {
    let watchers = Watchers::default();
    let catalog = service("catalog");
    let known = |now| {
        let all = watchers.confirmations(now, &catalog).into_iter();
        all.map(|watcher| (watcher.watcher_id, watcher.revision))
            .collect::<Vec<_>>()
    };
    for (id, confirmed) in [("w1", 7), ("w2", 8)] {
        let connection = watchers.connect(id.to_owned(), "web".to_owned(), String::new());
        watchers.subscribe(connection, catalog.clone());
        watchers.confirm(connection, &catalog, confirmed);
        match id {
            "w1" => watchers.broke(at(10), connection, None),
            _ => watchers.disconnect(connection),
        }
    }
    assert_eq!(watchers.count(), 0);
    assert_eq!(known(at(10)), [("w1".to_owned(), 7)]);
    assert_eq!(
        known(at(10) + BACK_WITHIN - Duration::from_millis(1)).len(),
        1
    );
    assert_eq!(known(at(10) + BACK_WITHIN), []);
}

#[test]
fn refusal_is_reported_until_a_newer_revision_is_acknowledged() {
    let watchers = Watchers::default();
    let catalog = service("catalog");
    let kind = "gRPC Go 1.80".to_owned();
    let connection = watchers.connect("w1".to_owned(), "web".to_owned(), kind);
    let known = || watchers.confirmations(at(0), &catalog).pop();
    watchers.refuse(connection, &catalog, "not followed".to_owned());
    watchers.subscribe(connection, catalog.clone());
    assert_eq!(known().map(|watcher| watcher.refusal), Some(String::new()));
    watchers.confirm(connection, &catalog, 7);
    watchers.refuse(connection, &catalog, "no such policy".to_owned());
    let refused = known().expect("followed");
    assert_eq!(refused.refusal, "no such policy");
    assert_eq!(
        (refused.revision, refused.kind.as_str()),
        (7, "gRPC Go 1.80")
    );
    let watcher_counts = watchers.watcher_counts();
    assert_eq!(
        (
            watcher_counts.xds,
            watcher_counts.refusing,
            watcher_counts.refusals
        ),
        (1, 1, 1)
    );
    watchers.confirm(connection, &catalog, 8);
    assert_eq!(known().map(|watcher| watcher.refusal), Some(String::new()));
}

#[test]
fn watchers_that_are_furthest_behind_are_named() {
    let (watchers, catalog) = (Watchers::default(), service("catalog"));
    for number in 0..NAMED_MAX + 500 {
        let watcher = watchers.connect_client(format!("w{number}"), 5, String::new());
        watchers.subscribe(watcher, catalog.clone());
        let revision = if number == 1_200 { 7 } else { 9 };
        watchers.confirm(watcher, &catalog, revision);
    }
    let acks = watchers.confirmations(at(0), &catalog);
    let named = acks.iter().filter(|ack| !ack.watcher_id.is_empty());
    assert_eq!(named.clone().count(), NAMED_MAX);
    let behind = named
        .filter(|ack| ack.revision == 7)
        .map(|ack| &*ack.watcher_id);
    assert_eq!(behind.collect::<Vec<_>>(), ["w1200"]);
    let keys: BTreeSet<u64> = (acks.iter())
        .map(|ack| hash(&ack.watcher_id, ack.secret))
        .collect();
    let ids = (0..NAMED_MAX + 500).map(|number| hash(&format!("w{number}"), 5));
    assert_eq!(keys, ids.collect());
}

#[test]
fn ack_without_subscription_is_ignored() {
    let watchers = Watchers::default();
    let connection = watchers.connect("w1".to_owned(), "web".to_owned(), String::new());
    watchers.confirm(connection, &service("cart"), 7);
    assert!(watchers.confirmations(at(0), &service("cart")).is_empty());
}

#[test]
fn identity_with_too_many_broken_streams_hides_only_its_own_callers() {
    let watchers = Watchers::default();
    let open_and_break = |now, identity: &str, services: Vec<String>| {
        let connection = watchers.connect_client(identity.to_owned(), 1, String::new());
        for name in services {
            watchers.subscribe(connection, service(&name));
        }
        watchers.broke(now, connection, Some(&identity.into()));
    };
    let callers = |now| watchers.count_of(now, &service("catalog"), 0).callers;
    let many = (0..BROKEN_MAX).map(|number| format!("s{number}"));
    open_and_break(at(0), "eve", many.collect());
    for identity in ["eve", "web"] {
        open_and_break(at(1), identity, vec!["catalog".to_owned()]);
    }
    assert_eq!(callers(at(1)), 1);
    open_and_break(at(3), "eve", vec!["catalog".to_owned()]);
    assert_eq!(callers(at(3)), 2);
}
