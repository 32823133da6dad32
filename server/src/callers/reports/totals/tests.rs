//! Tests for load report aggregation.

use rand::{RngExt as _, SeedableRng as _};
use trimtab_load::poll::Poll;
use trimtab_load::service_load::ServiceLoad;
use trimtab_proto::v1::{MethodRequests, RequestCount};
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::state::Registry;
use trimtab_registry::timestamp::Timestamp;

use super::*;

fn catalog() -> ServiceName {
    ServiceName::parse("catalog").expect("valid")
}

fn v1() -> TargetGroup {
    Some(GroupName::parse("v1").expect("valid"))
}

fn subject(called: TargetGroup) -> Subject {
    Subject {
        service: catalog(),
        is_by_name: false,
        called,
        instance: None,
    }
}

fn at(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn requests(requests: u64, errors: u64, age_ms: u64) -> Load {
    Load {
        requests,
        errors,
        latency_total: Duration::from_millis(requests),
        latencies: Latencies::from_counts(&[0, requests as u32]).expect("few"),
        last_request_age: Some(Duration::from_millis(age_ms)),
        ..Load::default()
    }
}

fn recent(reports: &Reports, now: u64) -> ServiceLoad {
    let mut poll = Poll::default();
    poll.record(
        ReplicaId(1),
        Some(reports.totals(at(now), &[catalog()], TablePeriod::Total)),
    );
    poll.recent().for_service(&catalog()).clone()
}

#[test]
fn last_request_age_outlives_the_ten_second_window() {
    let reports = Reports::default();
    reports.record_report(at(100), None, [(subject(v1()), requests(10, 1, 500))]);
    reports.record_report(at(105), None, [(subject(v1()), requests(5, 0, 100))]);
    assert_eq!(recent(&reports, 106).groups[&v1()], requests(15, 1, 1_100));
    assert_eq!(recent(&reports, 112).groups[&v1()], requests(5, 0, 7_100));
    assert_eq!(recent(&reports, 300).groups[&v1()], requests(0, 0, 195_100));
    let totals = reports
        .totals(at(300), &[catalog()], TablePeriod::Total)
        .services[0]
        .by_weight
        .remove(0);
    assert_eq!(totals.totals.map(|totals| totals.requests), Some(15));

    reports.retain_groups(&catalog(), |_| false);
    assert!(recent(&reports, 300).groups.is_empty());
}

#[test]
fn identities_that_report_most_errors_are_remembered() {
    let reports = Reports::default();
    let report = |caller: usize, errors| {
        let load = requests(errors, errors, 0);
        let identity = caller.to_string();
        reports.record_report(at(100), Some(&identity), [(subject(v1()), load)]);
    };
    report(0, 1_000);
    (1..=TRACKED_ENTRIES_MAX).for_each(|caller| report(caller, 1));
    report(0, 1_000);
    let identities = recent(&reports, 101).identities;
    assert_eq!(identities.len(), TRACKED_ENTRIES_MAX);
    assert_eq!(identities["0"][&v1()].errors, 2_000);
    assert!(recent(&reports, 111).identities.is_empty());
}

#[test]
fn identity_totals_are_dropped_with_the_group() {
    let reports = Reports::default();
    let loads = [v1(), None].map(|called| (subject(called), requests(5, 5, 0)));
    reports.record_report(at(100), Some("web"), loads);
    assert_eq!(recent(&reports, 100).identities["web"].len(), 2);
    reports.retain_groups(&catalog(), Option::is_none);
    assert_eq!(recent(&reports, 100).identities["web"].len(), 1);
}

#[test]
fn by_name_and_instance_totals_are_tracked_separately() {
    let reports = Reports::default();
    let by_name = Subject {
        is_by_name: true,
        ..subject(v1())
    };
    let instance = Subject {
        instance: InstanceId::parse("a").ok(),
        ..subject(v1())
    };
    let loads = [(by_name, requests(7, 0, 0)), (instance, requests(2, 2, 0))];
    reports.record_report(at(1), None, loads);
    let names = |totals: &[LoadTotals]| -> Vec<String> {
        let name = |totals: &LoadTotals| format!("{}/{}", totals.group, totals.instance_id);
        totals.iter().map(name).collect()
    };
    let response = reports.totals(at(1), &[catalog()], TablePeriod::Total);
    assert_eq!(names(&response.services[0].by_weight), ["v1/a"]);
    assert_eq!(names(&response.services[0].by_name), ["v1/"]);
    assert_eq!(
        recent(&reports, 1).count_routed_by_weight(&v1(), |load| load.requests),
        0
    );
}

#[test]
fn random_paths_statuses_and_buckets_neither_grow_the_table_nor_replace_a_method() {
    let (reports, mut random) = (Reports::default(), rand::rngs::SmallRng::seed_from_u64(1));
    let report = |second, method, status, bucket_set| {
        let counts = vec![RequestCount {
            status,
            bucket_set,
            requests: 1,
            ..RequestCount::default()
        }];
        let table = Table::from_messages(&[MethodRequests { method, counts }]);
        reports.record_report(
            at(second),
            None,
            [(
                subject(v1()),
                ReportedLoad {
                    samples: Default::default(),
                    load: requests(1, 0, 0),
                    table,
                },
            )],
        );
    };
    for number in 0..100_000 {
        let second = number / 50;
        report(
            second,
            format!("GET /a{number}"),
            random.random_range(0..700),
            Some(random.random_range(0..20)),
        );
        // The real methods first appear mid-scan, then each gets one request every 20 seconds.
        if (1_000..1_100).contains(&number) || (number > 1_000 && number % 101 == 0) {
            report(second, format!("GET /real{}", number % 10), 0, None);
        }
    }
    for period in [TablePeriod::Recent, TablePeriod::Total] {
        let methods = reports.totals(at(2_000), &[catalog()], period).services[0]
            .by_weight
            .remove(0)
            .methods;
        let rows: usize = methods.iter().map(|method| method.counts.len()).sum();
        assert!(
            methods.len() <= 21 && rows < 700,
            "{} methods, {rows} rows",
            methods.len()
        );
        let real = methods.iter().filter(|requests| {
            requests.method.contains("real") && requests.counts[0].requests > 100
        });
        assert!(
            period == TablePeriod::Recent || real.count() == 10,
            "{methods:?}"
        );
    }
}

#[test]
fn history_includes_unrouted_and_rule_traffic_but_not_retries() {
    let (reports, mut history) = (
        Reports::default(),
        trimtab_load::history::History::default(),
    );
    for second in [1, 2] {
        let lost = Load {
            last_request_age: None,
            ..requests(3, 3, 0)
        };
        let retried = Load {
            retried: 4,
            ..requests(10, 5, 0)
        };
        reports.record_report(
            at(second),
            None,
            [
                (subject(None), lost),
                (subject(v1()).by_rule(true), retried),
            ],
        );
        let mut poll = Poll::default();
        poll.record(ReplicaId(1), Some(reports.active_groups(at(second), at(1))));
        history.record(Timestamp::from_secs(second), &poll, &Registry::new());
    }
    let groups = history
        .for_service("catalog", Timestamp::UNIX_EPOCH)
        .periods
        .remove(0)
        .groups;
    assert_eq!(
        Vec::from_iter(groups.iter().map(|group| (group.requests, group.errors))),
        [(3, 3), (6, 1)]
    );
}

#[test]
fn empty_report_does_not_set_last_request_age() {
    let reports = Reports::default();
    reports.record_report(at(1), None, [(subject(v1()), Load::default())]);
    assert_eq!(recent(&reports, 1).groups[&v1()].last_request_age, None);
}
