//! Tests for the attribution of load reports.

use std::collections::BTreeMap;

use trimtab_load::poll::{Cursor, Poll};
use trimtab_load::service_load::ServiceLoad;
use trimtab_load::table::Row;
use trimtab_proto::requests::Status;
use trimtab_registry::replica::ReplicaId;

use super::*;

const NOW: Duration = Duration::from_secs(100);

/// A replica that's analyzing catalog v2, and a leader that polls it.
struct Fixture {
    reports: Reports,
    cursor: Cursor,
}

fn catalog() -> ServiceName {
    ServiceName::parse("catalog").expect("valid")
}

fn v2() -> GroupName {
    GroupName::parse("v2").expect("valid")
}

fn canary() -> Subject {
    Subject {
        service: catalog(),
        is_by_name: false,
        called: Some(v2()),
        instance: None,
    }
}

fn requests(requests: u64, errors: u64) -> ReportedLoad {
    ReportedLoad::from(Load {
        requests,
        errors,
        ..Load::default()
    })
}

impl Fixture {
    fn new() -> Fixture {
        let reports = Reports::default();
        reports
            .by_caller
            .lock()
            .insert(catalog(), ByCaller::new(v2()));

        let cursor = Cursor::default();
        let mut fixture = Fixture { reports, cursor };
        fixture.poll();
        fixture
    }

    fn report(&self, caller: &str, subject: &Subject, load: &ReportedLoad) {
        self.reports.record_caller(NOW, caller, [(subject, load)]);
    }

    /// Returns each caller's traffic since the last poll.
    fn poll(&mut self) -> BTreeMap<String, ServiceLoad> {
        let mut poll = Poll::default();
        let response = self.reports.totals(NOW, &[catalog()], TablePeriod::Total);
        poll.record(ReplicaId(1), Some(response));

        let period = self.cursor.advance(&poll, ["catalog"].into_iter());
        period.map_or_else(BTreeMap::new, |mut period| {
            period.services.remove(0).callers
        })
    }
}

#[test]
fn successes_are_attributed_once_and_only_during_analysis() {
    let mut fixture = Fixture::new();
    for count in [100, 7] {
        fixture.report("web", &canary(), &requests(count, 0));
        fixture.report("web", &canary().by_rule(true), &requests(5, 5));
        assert_eq!(fixture.poll()["web"].groups[&Some(v2())].requests, count);
    }

    fixture.reports.update_analysis(&catalog(), None);
    fixture.report("web", &canary(), &requests(100, 100));
    assert!(fixture.poll().is_empty());
}

#[test]
fn flood_of_identities_neither_evicts_an_earlier_caller_nor_hides_a_busy_one() {
    let mut fixture = Fixture::new();
    let flood = |fixture: &Fixture, prefix: &str| {
        for number in 0..1_000 {
            fixture.report(&format!("{prefix}{number}"), &canary(), &requests(50, 50));
        }
    };
    fixture.report("billing", &canary(), &requests(1, 0));
    flood(&fixture, "before");
    fixture.report("forger", &canary(), &requests(10_000, 0));
    flood(&fixture, "after");

    let callers = fixture.poll();
    assert_eq!(callers.len(), FIRST_CALLERS_MAX + LATER_CALLERS_MAX);
    assert_eq!(callers["billing"].groups[&Some(v2())].requests, 1);
    assert_eq!(callers["forger"].groups[&Some(v2())].requests, 10_000);
}

#[test]
fn faults_are_broken_down_by_method_and_by_the_worst_instances() {
    let mut fixture = Fixture::new();
    let mut load = requests(100, 30);
    for (status, requests) in [(200, 70), (500, 10), (503, 20)] {
        let sums = Sums {
            requests,
            ..Sums::default()
        };
        let status = Status::http(status);
        load.table.add(
            "GET /items",
            Row {
                status,
                set: Some(3),
                sums,
            },
        );
    }
    fixture.report("web", &canary(), &load);

    let id = |number: usize| InstanceId::parse(&format!("i{number}")).expect("valid");
    for number in 0..20 {
        let subject = Subject {
            instance: Some(id(number)),
            ..canary()
        };
        fixture.report(
            "web",
            &subject,
            &requests(15, if number == 0 { 11 } else { 1 }),
        );
    }

    let web = &fixture.poll()["web"];
    let rows = web.method_tables[&Some(v2())].rows_for("GET /items");
    let rows = Vec::from_iter(
        rows.iter()
            .map(|row| (row.status, row.set, row.sums.requests)),
    );
    assert_eq!(rows, [(Status::ERROR, Some(3), 30)]);
    assert_eq!(web.instances[&v2()].len(), INSTANCES_MAX);
    assert_eq!(web.instances[&v2()][&id(0)].errors, 11);
}
