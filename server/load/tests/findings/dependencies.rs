//! Tests for tracking the requests between services.

use std::time::Duration;

use trimtab_load::dependencies::{DEPENDENCIES_MAX, Dependencies, Requests, Selection, Source};
use trimtab_load::load::Load;
use trimtab_load::poll::Poll;
use trimtab_proto::internal::v1::LoadResponse;
use trimtab_registry::name::{CallerService, ServiceName};
use trimtab_registry::replica::ReplicaId;

fn record(dependencies: &mut Dependencies, caller: &str, callee: &str, requests: u64, errors: u64) {
    let source = Source {
        release: Some(CallerService {
            service: caller.parse().unwrap(),
            group: None,
        }),
        is_verified: true,
    };
    let requests = Requests::from_load(&Load {
        requests,
        errors,
        ..Load::default()
    });
    dependencies.record(
        Duration::ZERO,
        caller,
        &source,
        &callee.parse().unwrap(),
        requests,
    );
}

#[test]
fn ten_thousand_services_can_each_have_ten_dependencies() {
    let mut dependencies = Dependencies::default();
    for number in 0..100_000 {
        let (caller, callee) = (format!("s{}", number / 10), format!("db{}", number % 10));
        record(&mut dependencies, &caller, &callee, 1, 0);
    }

    let tracked = dependencies.messages(Duration::ZERO, Selection::AllRecent);
    assert_eq!(tracked.len(), 100_000);
}

#[test]
fn caller_that_fills_the_table_makes_room_for_others() {
    let mut dependencies = Dependencies::default();
    record(&mut dependencies, "early", "db", 1, 0);
    let flood = |dependencies: &mut Dependencies| {
        for number in 0..DEPENDENCIES_MAX {
            record(dependencies, "flood", &format!("s{number}"), 1, 0);
        }
    };

    flood(&mut dependencies);
    for number in 0..100 {
        record(&mut dependencies, "late", &format!("s{number}"), 1, 0);
    }
    flood(&mut dependencies);

    let tracked = dependencies.messages(Duration::ZERO, Selection::AllRecent);
    let count = |caller| {
        tracked
            .iter()
            .filter(|row| row.caller_service == caller)
            .count()
    };
    assert_eq!(tracked.len(), DEPENDENCIES_MAX);
    assert_eq!(["early", "late"].map(count), [1, 100]);
}

#[test]
fn failing_services_are_found_from_the_errors_on_all_replicas() {
    let mut dependencies = Dependencies::default();
    record(&mut dependencies, "web", "down", 5, 5);
    record(&mut dependencies, "web", "low-traffic", 1, 1);
    record(&mut dependencies, "web", "busy", 10_000, 100);

    let failing_at = |seconds| {
        let now = Duration::from_secs(seconds);
        let mut poll = Poll::default();
        for replica in [1, 2] {
            let response = LoadResponse {
                dependencies: dependencies.messages(now, Selection::CalledBy(&[])),
                ..LoadResponse::default()
            };
            poll.record(ReplicaId(replica), Some(response));
        }
        poll.failing_services()
    };
    assert_eq!(failing_at(9), [ServiceName::parse("down").unwrap()]);
    assert!(failing_at(10).is_empty());
}
