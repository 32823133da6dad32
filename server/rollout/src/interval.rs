//! Canary and control traffic during one analysis interval.

use std::collections::BTreeMap;
use std::slice;
use std::time::Duration;

use trimtab_load::dependencies::Requests;
use trimtab_load::load::Load;
use trimtab_load::rate::Fault;
use trimtab_load::samples::Samples;
use trimtab_load::service_load::ServiceLoad;
use trimtab_load::table::{Row, Sums, Table};
use trimtab_proto::latency::Latencies;
use trimtab_proto::requests::{Outcome, Status};
use trimtab_registry::name::ServiceName;
use trimtab_registry::name::{GroupName, InstanceId};
use trimtab_registry::rollout::Canary;

use crate::queries::QueryResult;
use crate::sides::{Side, Sides};
use crate::statistics::tally::{Breakdown, Tally, instance_segment};

/// Lower bound on scrape coverage when extrapolating, to avoid dividing by zero.
const COVERAGE_MIN: f64 = 0.001;

/// One service's traffic during an interval.
#[derive(Debug, Default)]
pub(crate) struct Interval {
    pub(crate) sides: Sides<ReleaseTraffic>,
    /// Requests for which no group had an available instance.
    pub(crate) unroutable_requests: u64,
    pub(crate) origin: Origin,
    /// Query results that arrived during the interval.
    pub(crate) query_results: Vec<QueryResult>,
    /// Methods whose responses only the canary has compressed so far.
    pub(crate) newly_compressed: Vec<String>,
    /// Outgoing requests reported by each release, keyed by dependency.
    pub(crate) outgoing: Sides<BTreeMap<ServiceName, Requests>>,
    /// Each caller's part of the reported traffic. See [`ServiceLoad::callers`].
    pub(crate) callers: BTreeMap<String, Interval>,
}

/// The source of an interval's request counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, PartialOrd)]
pub(crate) enum Origin {
    /// Callers' load reports.
    #[default]
    Callers,
    /// Callers such as gRPC clients report the totals, and instance metrics supply the per-method
    /// breakdown.
    Both,
    /// Scraped instance metrics.
    Instances,
}

/// One release's traffic during an interval.
#[derive(Debug, Default)]
pub(crate) struct ReleaseTraffic {
    pub(crate) load: Load,
    /// Breakdown by method and status, which only some callers report.
    pub(crate) table: Table,
    /// The responses that callers sampled.
    pub(crate) samples: Samples,
    /// Traffic per instance, which only some callers report.
    pub(crate) instances: BTreeMap<InstanceId, Load>,
    /// Fraction of the release's traffic that was observed. Below 1 if scrapes are missing.
    pub(crate) coverage: f64,
    /// Cold-start errors that were removed from the counts. They remain in `table`.
    pub(crate) cold_start_errors: u64,
    /// Those errors by instance, for the instances that had no success in the same interval.
    pub(crate) still_cold: BTreeMap<InstanceId, u64>,
    /// Net increase in in-flight requests during the interval.
    ///
    /// Adding this to the completed requests gives the number of requests started. Completions
    /// alone would reflect the old weights for minutes after a shift if the service has long
    /// streams.
    pub(crate) in_flight_change: f64,
}

/// Returns the canary group and the control groups.
pub(crate) fn groups(canary: &Canary) -> Sides<&[GroupName]> {
    Sides::new(slice::from_ref(&canary.group), &canary.controls)
}

/// Returns a row's fault tally, excluding canceled requests.
pub(crate) fn row_faults(row: &Row, fault: Fault) -> Tally {
    let is_counted = row.status.outcome() != Outcome::Canceled;
    Tally::new(fault.includes(row.status).into(), is_counted.into()) * row.sums.requests as f64
}

/// Sums the outgoing requests from `groups`, by dependency.
fn outgoing_requests(
    service: &ServiceLoad,
    groups: &[GroupName],
) -> BTreeMap<ServiceName, Requests> {
    let mut sums = BTreeMap::<ServiceName, Requests>::new();
    for ((group, callee), requests) in &service.outgoing {
        if groups.contains(group) {
            let sum = sums.entry(callee.clone()).or_default();
            *sum = sum.merge(*requests);
        }
    }
    sums
}

impl Interval {
    pub(crate) fn new(service: &ServiceLoad, canary: &Canary) -> Self {
        let callers = service.callers.iter();
        Self {
            callers: callers
                .map(|(name, load)| (name.clone(), Self::new(load, canary)))
                .collect(),
            sides: groups(canary).map(|groups| ReleaseTraffic::new(service, groups)),
            outgoing: groups(canary).map(|groups| outgoing_requests(service, groups)),
            unroutable_requests: service.groups.get(&None).map_or(0, |load| load.requests),
            ..Self::default()
        }
    }

    /// Replaces caller-reported counts with scraped ones.
    ///
    /// Data that only callers can provide, such as response samples, is kept.
    pub(crate) fn use_served(&mut self, origin: Origin, mut scraped: Sides<ReleaseTraffic>) {
        self.origin = origin;
        for side in Side::BOTH {
            let reported = &mut self.sides[side];
            let mut served = std::mem::take(&mut scraped[side]);

            if origin == Origin::Instances {
                served.load.unreachable = reported.load.unreachable;
                served.samples = std::mem::take(&mut reported.samples);
                *reported = served;
            } else {
                reported.table = served.table;
                reported.load.latencies = Latencies::default();
                for (id, load) in served.instances {
                    reported.instances.entry(id).or_default().latency_total = load.latency_total;
                }
            }
        }
    }

    /// Returns the scraped traffic per group, extrapolated to instances that weren't scraped.
    ///
    /// The control is omitted if it spans several groups, whose traffic can't be separated.
    pub(crate) fn scraped_loads(&self, canary: &Canary) -> Vec<(ServiceName, GroupName, Load)> {
        if self.origin != Origin::Instances {
            return Vec::new();
        }

        let mut scraped = Vec::new();
        for side in Side::BOTH {
            if let [group] = groups(canary)[side] {
                let load = self.sides[side].estimate_total_load();
                scraped.push((canary.service.clone(), group.clone(), load));
            }
        }
        scraped
    }

    pub(crate) fn requests(&self) -> u64 {
        self.sides.canary.load.requests
            + self.sides.control.load.requests
            + self.unroutable_requests
    }
}

impl ReleaseTraffic {
    /// Adds the requests scraped from an instance.
    pub(crate) fn add_served(&mut self, instance: &InstanceId, requests: &Table) {
        // A 304 counts as a success, but a redirect doesn't. An exporter's "3xx" label combines the
        // two, so treat every "3xx" response as a 304.
        let mut requests = requests.clone();
        requests.retain(|_, row| {
            if row.status == Status::REDIRECT {
                row.status = Status::http(304);
            }
            true
        });

        let loads = requests
            .rows()
            .map(|row| Load::from_status(row.status, row.sums.requests));
        let mut load = loads.fold(Load::default(), Load::merge);
        let successes: Sums = requests.rows().filter(|row| row.is_success()).sum();
        load.latency_total = Duration::from_micros(successes.micros);

        self.load = self.load.merge(load);
        self.instances.insert(instance.clone(), load);
        self.table.merge(&requests);
    }

    /// Returns the fault tally, ignoring table rows that match `is_excluded`.
    ///
    /// The tally is segmented by bucket set, and also by instance if `by_instance`.
    pub(crate) fn faults(
        &self,
        fault: Fault,
        by_instance: bool,
        is_excluded: impl Fn(&str, &Row) -> bool,
    ) -> Breakdown {
        let mut faults = Breakdown::default();
        let mut excluded = Tally::default();
        for (method, rows) in self.table.methods() {
            for row in rows {
                if is_excluded(method, row) {
                    excluded += row_faults(row, fault);
                } else {
                    faults.add(row.set, row_faults(row, fault));
                }
            }
        }

        let all = Tally::from(fault.rate(&self.load));
        faults.all = all - excluded;
        if !by_instance {
            return faults;
        }

        // Per-instance counts have no method breakdown, so it's unknown which instances served the
        // excluded requests. Reduce every instance's counts by the same proportion.
        let fault_scale = faults.all.total / all.total.max(1.0);
        let request_scale = faults.all.requests / all.requests.max(1.0);
        for (id, load) in &self.instances {
            let reported = Tally::from(fault.rate(load));
            let scaled_tally = Tally::new(
                reported.total * fault_scale,
                reported.requests * request_scale,
            );
            faults.segments.insert(instance_segment(id), scaled_tally);
        }
        faults
    }

    /// Extrapolates from the scraped instances to the whole release.
    fn estimate_total_load(&self) -> Load {
        let load = &self.load;
        let factor = 1.0 / self.coverage.max(COVERAGE_MIN);
        let scale = |count: u64| (count as f64 * factor).round() as u64;
        let latency = Duration::try_from_secs_f64(load.latency_total.as_secs_f64() * factor);
        Load {
            requests: scale(load.requests),
            errors: scale(load.errors),
            client_errors: scale(load.client_errors),
            latency_total: latency.unwrap_or_default(),
            ..Load::default()
        }
    }

    /// Sums the traffic to `groups`.
    fn new(service: &ServiceLoad, groups: &[GroupName]) -> Self {
        let mut traffic = Self {
            coverage: 1.0,
            ..Self::default()
        };
        for group in groups {
            let key = Some(group.clone());
            let load = service.groups.get(&key).copied();
            traffic.load = traffic.load.merge(load.unwrap_or_default());

            let instances = service.instances.get(group).into_iter().flatten();
            traffic
                .instances
                .extend(instances.map(|(id, load)| (id.clone(), *load)));

            if let Some(table) = service.method_tables.get(&key) {
                traffic.table.merge(table);
            }
            if let Some(samples) = service.samples.get(&key) {
                traffic.samples.merge(samples);
            }
        }
        traffic
    }
}
