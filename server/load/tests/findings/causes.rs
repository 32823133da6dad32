//! Tests for tracing a cascading failure to its likely cause.

use trimtab_load::causes::{AlarmSummary, AlarmsByService, FailedRequests};
use trimtab_registry::timestamp::Timestamp;

/// A dependency, as `(caller, callee, failed requests)`.
type Edge = (&'static str, &'static str, u64);

const CHAIN: [Edge; 2] = [("web", "cart", 70), ("cart", "db", 70)];

/// Returns the likely cause of 60 errors in `service`.
///
/// `alarmed` lists `(service, has_own_cause)` for each service with an alarm. These also have 60
/// errors each.
fn cause_of(service: &str, alarmed: &[(&str, bool)], edges: &[Edge]) -> Option<String> {
    let mut failed = FailedRequests::default();
    for (caller, callee, errors) in edges {
        failed.record(caller.parse().unwrap(), callee.parse().unwrap(), *errors);
    }

    let mut alarms = AlarmsByService::new();
    for (name, has_own_cause) in alarmed {
        let alarm = AlarmSummary {
            since: Timestamp::UNIX_EPOCH,
            errors: 60,
            has_own_cause: *has_own_cause,
        };
        alarms.insert(name.parse().unwrap(), alarm);
    }

    let cause = failed.cause_of(&service.parse().unwrap(), 60, &alarms)?;
    Some(cause.service.to_string())
}

#[test]
fn cause_is_the_deepest_dependency_with_an_alarm() {
    let both = [("cart", false), ("db", false)];
    assert_eq!(cause_of("web", &both, &CHAIN).unwrap(), "db");
    assert_eq!(cause_of("web", &both[..1], &CHAIN).unwrap(), "cart");
    assert_eq!(cause_of("db", &both, &CHAIN), None);
}

#[test]
fn worse_release_that_overloads_its_dependency_is_the_cause() {
    let alarmed = [("cart", true), ("db", false)];
    assert_eq!(cause_of("web", &alarmed, &CHAIN).unwrap(), "cart");
}

#[test]
fn dependency_needs_an_alarm_and_enough_errors() {
    assert_eq!(cause_of("web", &[], &CHAIN), None);
    assert_eq!(
        cause_of("web", &[("db", false)], &[("web", "db", 29)]),
        None
    );
}

#[test]
fn search_ends_where_it_enters_a_cycle() {
    let edges = [("web", "a", 70), ("a", "b", 70), ("b", "a", 70)];
    let alarmed = [("a", false), ("b", false)];
    assert_eq!(cause_of("a", &alarmed, &edges), None);
    assert_eq!(cause_of("web", &alarmed, &edges).unwrap(), "a");
}

#[test]
fn simultaneous_faults_are_attributed_separately() {
    let edges = [
        ("web", "cart", 70),
        ("web", "mail", 10),
        ("jobs", "mail", 90),
    ];
    let alarmed = [("cart", false), ("mail", false)];
    assert_eq!(cause_of("web", &alarmed, &edges).unwrap(), "cart");
    assert_eq!(cause_of("jobs", &alarmed, &edges).unwrap(), "mail");
}
