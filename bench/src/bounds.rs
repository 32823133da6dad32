//! Trimtab's performance requirements, mostly expressed relative to other backends in the same run.

use std::fmt::Write;

use crate::error::{Error, Result};
use crate::report::{TRIMTAB, TRIMTAB_TLS, format_number, is_trimtab};
use crate::results::{Results, RowKey};
use crate::workloads::{
    RATE, deploy, expiry, failover, fleet, herd, keepalive, learners, long_windows, lookup, memory,
    pick, reconnect, rollouts, watch,
};

/// A bound on Trimtab's median for one result row.
struct Bound {
    /// [`TRIMTAB`] or [`TRIMTAB_TLS`].
    backend: &'static str,
    row: RowKey<'static>,
    limit: Limit,
}

enum Limit {
    Above(Value),
    Below(Value),
}

enum Value {
    Fixed(f64),
    /// A multiple of another backend's median in the same row.
    Times(f64, &'static str),
    /// A multiple of [`TRIMTAB`]'s median in another row.
    TimesRow(f64, RowKey<'static>),
}

use Limit::{Above, Below};
use Value::{Fixed, Times, TimesRow};

const fn row(workload: &'static str, case: &'static str, metric: &'static str) -> RowKey<'static> {
    RowKey {
        workload,
        case,
        metric,
    }
}

const fn bound(row: RowKey<'static>, limit: Limit) -> Bound {
    Bound {
        backend: TRIMTAB,
        row,
        limit,
    }
}

const fn over_tls(row: RowKey<'static>, limit: Limit) -> Bound {
    Bound {
        backend: TRIMTAB_TLS,
        ..bound(row, limit)
    }
}

const REGISTER_64: RowKey<'static> = row("register", "1 replica, 64 in flight", RATE);
const REGISTER_512: RowKey<'static> = row("register", "1 replica, 512 in flight", RATE);
const REGISTER_3_64: RowKey<'static> = row("register-3", "3 replicas, 64 in flight", RATE);
const REGISTER_3_512: RowKey<'static> = row("register-3", "3 replicas, 512 in flight", RATE);
const KEEPALIVE: RowKey<'static> = row("keepalive", "1 replica", RATE);
const KEEPALIVE_3: RowKey<'static> = row("keepalive-3", "3 replicas", RATE);
const KEEPALIVE_LOG: RowKey<'static> = row("keepalive-3", "3 replicas", keepalive::LOG_ENTRIES);
const WATCHERS: &str = "10000 watchers";
const DEPLOY: &str = "1000 instances, 5000 watchers";
const HERD: &str = "10000 callers";
const EXPIRY: &str = "10000 expiring leases";
const MEMORY: &str = "100000 instances";
const ROLLOUTS: &str = "1000 rollouts";
const FLEET: &str = "10000 services";
const THIRD: f64 = 1.0 / 3.0;

const PICK: &str = "pick";
const REQUEST_1: &str = "gRPC, 1 in flight";
const REQUEST_64: &str = "gRPC, 64 in flight";

const BOUNDS: &[Bound] = &[
    bound(REGISTER_64, Above(Times(1.0, "etcd"))),
    // Measured at 0.44 to 0.55 times null. With so few requests in flight, the rate also depends on
    // the disk, which null never waits for.
    bound(REGISTER_64, Above(Times(0.4, "null"))),
    bound(REGISTER_512, Above(Times(1.0, "etcd"))),
    bound(REGISTER_512, Above(Times(0.5, "null"))),
    // Measured at 2.4 to 3.6 times the throughput of etcd 3.7.
    bound(REGISTER_3_64, Above(Times(2.0, "etcd"))),
    bound(REGISTER_3_512, Above(Times(2.0, "etcd"))),
    bound(KEEPALIVE, Above(Times(5.0, "etcd"))),
    bound(KEEPALIVE_3, Above(Times(5.0, "etcd"))),
    bound(KEEPALIVE_LOG, Below(Fixed(1.0))),
    bound(
        row("lookup", lookup::CASE, RATE),
        Above(Times(0.85, "null")),
    ),
    // The goal is to match etcd, with a 10% allowance for run-to-run variance.
    bound(
        row("watch", WATCHERS, watch::LAST_WATCHER),
        Below(Times(1.1, "etcd")),
    ),
    bound(
        row("watch", WATCHERS, watch::CPU),
        Below(Times(1.0, "null")),
    ),
    bound(
        row("watch", WATCHERS, watch::BYTES),
        Below(Times(1.0, "null")),
    ),
    bound(
        row("instance", WATCHERS, watch::LAST_WATCHER),
        Below(Times(1.0, "etcd")),
    ),
    bound(
        row("instance-x10", "100000 watchers", watch::LAST_WATCHER),
        Below(Times(1.0, "etcd")),
    ),
    bound(
        row("xds", "5000 xDS clients", watch::CPU),
        Below(TimesRow(3.0, row("xds", "5000 Rust clients", watch::CPU))),
    ),
    bound(row("deploy", DEPLOY, deploy::ROLLBACK), Below(Fixed(1.0))),
    bound(row("deploy", DEPLOY, deploy::SLOWEST), Below(Fixed(1.0))),
    over_tls(row("herd", HERD, herd::ELECTIONS), Below(Fixed(1.0))),
    over_tls(row("herd", HERD, herd::REMOVED), Below(Fixed(1.0))),
    over_tls(row("herd", HERD, herd::SLOWEST_WRITE), Below(Fixed(1.0))),
    // All replicas run on one machine, so busy learners slow the leader down by competing for CPU
    // caches. Allow 25% for that.
    bound(
        row(
            "learners",
            "10000 callers on 2 learners",
            learners::LEADER_CPU,
        ),
        Below(TimesRow(
            1.25,
            row("learners", learners::NO_CALLERS, learners::LEADER_CPU),
        )),
    ),
    bound(
        row("memory", MEMORY, memory::PER_INSTANCE),
        Below(Times(THIRD, "etcd")),
    ),
    bound(
        row("memory", MEMORY, memory::RESTART),
        Below(Times(THIRD, "etcd")),
    ),
    bound(row("expiry", EXPIRY, expiry::REMOVED), Below(Fixed(1.0))),
    // Mass expiry shouldn't slow down other requests. The allowance is generous because a p99 over
    // one second varies by 50% between runs.
    bound(
        row("expiry", EXPIRY, expiry::LOOKUP_DURING),
        Below(TimesRow(2.0, row("expiry", EXPIRY, expiry::LOOKUP_BEFORE))),
    ),
    bound(
        row("expiry", EXPIRY, expiry::REGISTER_DURING),
        Below(TimesRow(
            2.0,
            row("expiry", EXPIRY, expiry::REGISTER_BEFORE),
        )),
    ),
    bound(
        row("failover", failover::KILLED, failover::RECOVERY),
        Below(Fixed(0.5)),
    ),
    // The goal is 1 s, with a 0.5 s allowance.
    bound(
        row("failover", failover::FROZEN, failover::RECOVERY),
        Below(Fixed(1.5)),
    ),
    bound(
        row("pick", pick::MANY, pick::REQUEST_FRACTION),
        Below(Fixed(1.0)),
    ),
    bound(
        row("pick", pick::MANY, pick::RULES_REQUEST_FRACTION),
        Below(Fixed(2.0)),
    ),
    // Pick time should be independent of the endpoint count, within 50%.
    bound(
        row("pick", pick::MANY, pick::TIME),
        Below(TimesRow(1.5, row("pick", pick::FEW, pick::TIME))),
    ),
    // Allow the balancer more CPU than a plain tonic channel, because it also records every request
    // for load reports. The allowance is larger at high concurrency: requests then share system
    // calls and cost less, so recording makes up more of the total.
    bound(
        row(PICK, REQUEST_1, pick::BALANCER),
        Below(TimesRow(1.1, row(PICK, REQUEST_1, pick::CHANNEL))),
    ),
    bound(
        row(PICK, REQUEST_64, pick::BALANCER),
        Below(TimesRow(1.25, row(PICK, REQUEST_64, pick::CHANNEL))),
    ),
    // Measured at 0.75 to 0.85. The two measurements are minutes apart, so allow for a change in
    // the machine's speed.
    bound(
        row("rollouts", ROLLOUTS, rollouts::ADDED_CPU),
        Below(TimesRow(
            1.0,
            row("rollouts", ROLLOUTS, rollouts::BASELINE_CPU),
        )),
    ),
    bound(
        row(
            "dependencies",
            "1000 services",
            rollouts::dependencies::ADDED_CPU,
        ),
        Below(Fixed(10.0)),
    ),
    bound(
        row("long-windows", "1000 services", long_windows::ADDED_CPU),
        Below(Fixed(5.0)),
    ),
    bound(
        row("fleet", FLEET, fleet::DELAY),
        Below(TimesRow(1.5, row("fleet", "10 services", fleet::DELAY))),
    ),
    bound(
        row("fleet", FLEET, fleet::OUTAGE_CPU),
        Below(TimesRow(1.25, row("fleet", FLEET, fleet::HEALTHY_CPU))),
    ),
    over_tls(
        row("lookup", lookup::CASE, RATE),
        Above(Times(0.7, TRIMTAB)),
    ),
    over_tls(
        row("failover", failover::KILLED, failover::RECOVERY),
        Below(Fixed(1.0)),
    ),
    over_tls(
        row("reconnect", reconnect::CASE, reconnect::TIME),
        Below(Fixed(8.0)),
    ),
];

/// The outcome of evaluating the bounds.
#[derive(Debug, Default)]
pub(crate) struct Verdicts {
    /// A Markdown table, or an empty string if no bounds were evaluated.
    pub(crate) table: String,
    /// One message for each bound that Trimtab missed or has no data for.
    failures: Vec<String>,
    /// One message for each bound whose reference backend has no data.
    unknown: Vec<String>,
}

impl Verdicts {
    pub(crate) fn has_failures(&self) -> bool {
        !self.failures.is_empty()
    }

    /// Returns an error unless some bounds were evaluated and all of them were met. The error is
    /// [`Error::Inconclusive`] if the only problem is a lack of data to compare Trimtab with.
    pub(crate) fn check(&self) -> Result<()> {
        if self.table.is_empty() {
            return Err(Error::Other(
                "the selected workloads have no bounds".to_owned(),
            ));
        }

        if self.has_failures() {
            let failures = self.failures.join("\n  ");
            return Err(Error::Other(format!(
                "performance check failed:\n  {failures}"
            )));
        }

        if !self.unknown.is_empty() {
            let unknown = self.unknown.join("\n  ");
            return Err(Error::Inconclusive(format!(
                "a reference backend failed. If it timed out, use a faster machine:\n  {unknown}"
            )));
        }
        Ok(())
    }
}

/// Evaluates every bound for `workloads`. A bound with missing results never passes.
pub(crate) fn evaluate(results: &Results, workloads: &[&str]) -> Verdicts {
    let mut verdicts = Verdicts::default();
    for bound in BOUNDS {
        if !workloads.contains(&bound.row.workload) {
            continue;
        }

        let measured = median(results, bound.backend, bound.row);
        let (direction, value) = match &bound.limit {
            Above(value) => ("above", value),
            Below(value) => ("below", value),
        };
        let limit = value.resolve(results, bound.row);
        let origin = value.describe_origin();

        let name = bound.name();
        let [shown_value, shown_limit] =
            [measured, limit].map(|value| value.map_or("?".into(), format_number));
        let required = format!("{direction} {shown_limit}{origin}");

        let verdict = match (measured, limit, &bound.limit) {
            (Err(NoData { backend }), ..) | (_, Err(NoData { backend }), _) => {
                let message = format!("{name}: no data from {backend}");
                if is_trimtab(backend) {
                    verdicts.failures.push(message);
                } else {
                    verdicts.unknown.push(message);
                }
                "**no data**"
            }
            (Ok(measured), Ok(limit), Above(_)) if measured > limit => "yes",
            (Ok(measured), Ok(limit), Below(_)) if measured < limit => "yes",
            _ => {
                let message = format!("{name}: {shown_value} is not {required}");
                verdicts.failures.push(message);
                "**no**"
            }
        };

        // Writing to a `String` can't fail.
        let _written = writeln!(
            verdicts.table,
            "| {name} | {shown_value} | {required} | {verdict} |"
        );
    }

    if !verdicts.table.is_empty() {
        let head = "| bound | measured | required | passed |\n|---|---:|---|---|\n";
        verdicts.table.insert_str(0, head);
    }
    verdicts
}

/// A backend has no usable measurement in a row.
#[derive(Clone, Copy)]
struct NoData {
    backend: &'static str,
}

type Measured = std::result::Result<f64, NoData>;

fn median(results: &Results, backend: &'static str, row: RowKey<'_>) -> Measured {
    let median = results.median(backend, row);
    // Non-finite values come from dividing by a zero count, so treat them as missing.
    median
        .filter(|median| median.is_finite())
        .ok_or(NoData { backend })
}

impl Bound {
    fn name(&self) -> String {
        let tls = if self.backend == TRIMTAB_TLS {
            " over TLS"
        } else {
            ""
        };
        format!(
            "{}{tls}: {}, {}",
            self.row.workload, self.row.case, self.row.metric
        )
    }
}

impl Value {
    /// Returns this run's limit for `row`.
    fn resolve(&self, results: &Results, row: RowKey<'_>) -> Measured {
        match *self {
            Fixed(value) => Ok(value),
            Times(factor, backend) => Ok(factor * median(results, backend, row)?),
            TimesRow(factor, reference) => Ok(factor * median(results, TRIMTAB, reference)?),
        }
    }

    /// Returns a note on how the limit is derived, which is empty for a fixed limit.
    fn describe_origin(&self) -> String {
        match *self {
            Fixed(_) => String::new(),
            Times(factor, backend) => format!(" ({} x {backend})", format_number(factor)),
            TimesRow(factor, RowKey { case, metric, .. }) => {
                format!(" ({} x {TRIMTAB}, {case}: {metric})", format_number(factor))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workloads::WORKLOADS;

    /// Checks the `register` bounds against these rates and returns the error message, if any.
    fn check_register(rates: &[(&'static str, f64)]) -> Option<String> {
        let mut results = Results::default();
        for &(backend, rate) in rates {
            for key in [REGISTER_64, REGISTER_512] {
                results.add(backend, key, rate);
            }
        }
        let checked = evaluate(&results, &["register"]).check();
        checked.err().map(|error| error.to_string())
    }

    #[track_caller]
    fn assert_fails(failure: Option<String>, reason: &str) {
        let failure = failure.unwrap();
        assert!(failure.contains(reason), "{failure}");
    }

    #[test]
    fn check_fails_when_one_backend_is_faster() {
        let check = |own, etcd| check_register(&[("null", 40.0), ("trimtab", own), ("etcd", etcd)]);
        assert_eq!(check(21.0, 5.0), None);
        assert_fails(check(19.0, 5.0), "19.0 is not above 20.0 (0.50 x null)");
        assert_fails(check(21.0, 22.0), "21.0 is not above 22.0 (1.00 x etcd)");
    }

    #[test]
    fn memory_bound_is_a_third_of_etcd() {
        let check = |own| {
            let mut results = Results::default();
            for (backend, bytes, seconds) in [("trimtab", own, 0.5), ("etcd", 2_700.0, 2.0)] {
                results.add(backend, row("memory", MEMORY, memory::PER_INSTANCE), bytes);
                results.add(backend, row("memory", MEMORY, memory::RESTART), seconds);
            }
            evaluate(&results, &["memory"]).check()
        };
        assert!(check(899.0).is_ok());
        assert!(check(901.0).is_err());
    }

    #[test]
    fn check_is_inconclusive_without_data_from_etcd() {
        let failure = check_register(&[("null", 40.0), ("trimtab", 21.0)]);
        assert_fails(failure.clone(), "inconclusive");
        assert_fails(
            failure,
            "64 in flight, throughput (ops/s): no data from etcd",
        );
    }

    #[test]
    fn missed_bound_fails_even_without_data_from_etcd() {
        let failure = check_register(&[("null", 40.0), ("trimtab", 19.0)]);
        assert_fails(failure, "performance check failed");
    }

    #[test]
    fn check_fails_without_data_from_trimtab() {
        let failure = check_register(&[("null", 40.0), ("etcd", 5.0)]);
        assert_fails(failure, "no data from trimtab");
        let infinite = [("null", 40.0), ("trimtab", f64::INFINITY), ("etcd", 5.0)];
        assert_fails(check_register(&infinite), "no data from trimtab");
    }

    #[test]
    fn check_fails_if_no_bounds_were_evaluated() {
        assert!(evaluate(&Results::default(), &[]).check().is_err());
    }

    #[test]
    fn each_workload_has_a_bound_and_each_bound_has_a_workload() {
        for workload in WORKLOADS {
            let has_bound = BOUNDS
                .iter()
                .any(|bound| bound.row.workload == workload.name);
            assert!(has_bound, "{}", workload.name);
        }
        let names: Vec<&str> = WORKLOADS.iter().map(|workload| workload.name).collect();
        let verdicts = evaluate(&Results::default(), &names);
        assert_eq!(verdicts.failures.len(), BOUNDS.len());
    }
}
