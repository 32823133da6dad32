//! Tests when a rollback to a small release needs `force`, and what's suggested instead.

use trimtab_proto::v1::ServiceTotals;
use trimtab_rollout::status::{self, ErrorRates, Overload, RollbackAdvice};

use crate::registry::{Log, canary, rollback, switch_to};

/// Returns an error rate for service "s". `None` is a service with too few requests to tell.
pub(crate) fn error_rates(percent: Option<u64>) -> ErrorRates {
    let totals = ServiceTotals {
        requests: percent.map_or(3, |_| 100),
        errors: percent.unwrap_or(0),
        ..ServiceTotals::default()
    };
    let mut rates = ErrorRates::default();
    rates.set("s", &totals);
    rates
}

/// Returns a deploy in which v2 has 12 instances and `percent` of the traffic, and v1 has shrunk.
fn deploy(percent: u32, old_instances: usize) -> Log {
    let mut log = Log::new(&["s"], 12);
    log.shift("s", canary("v2", percent));
    for number in old_instances..12 {
        log.remove(&format!("v1-{number}"), None);
    }
    log
}

fn advice(log: &Log, error_percent: Option<u64>) -> RollbackAdvice {
    let service = log.registry.services().next().unwrap();
    let (group, rates) = ("v2".parse().unwrap(), error_rates(error_percent));
    status::rollback_advice(&log.registry, service, &group, None, &[], &rates)
}

#[test]
fn rollback_needs_force_if_more_requests_would_fail_than_now() {
    for (percent, old_instances, error_percent, expected) in [
        (100, 9, Some(0), false),
        (100, 8, Some(10), true),
        (100, 8, Some(34), false),
        (100, 3, Some(10), true),
        (100, 3, Some(100), false),
        (100, 1, None, false),
        (25, 3, Some(0), false),
        (50, 3, Some(49), true),
        (50, 3, Some(50), false),
    ] {
        let log = deploy(percent, old_instances);
        let overload = Overload::of(&log.registry, &rollback(None), &error_rates(error_percent));
        assert_eq!(
            overload.is_some_and(|overload| overload.needs_force()),
            expected,
            "v2 at {percent}%, {old_instances} old instances, {error_percent:?}% errors"
        );
    }
}

#[test]
fn release_that_was_outgrown_counts_as_small() {
    let mut log = Log::new(&["s"], 2);
    log.shift("s", switch_to("v2"));
    (2..6).for_each(|number| log.register("s", "v2", number));

    let RollbackAdvice::Instead(warning, Some(shift)) = advice(&log, Some(10)) else {
        panic!("{:?}", advice(&log, Some(10)));
    };
    assert!(
        warning.contains("about 67% of requests could fail, compared with 10% now"),
        "{warning}"
    );
    assert_eq!(shift.action.unwrap().command, "trimtab shift s v1=33 v2=67");
}

#[test]
fn rollback_to_a_small_release_always_comes_with_a_warning() {
    let log = deploy(100, 3);
    for error_percent in [None, Some(80), Some(100)] {
        assert!(matches!(
            advice(&log, error_percent),
            RollbackAdvice::Unsafe(..)
        ));
    }
}
