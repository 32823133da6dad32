//! Reports the load of a caller on its watch stream.

use std::time::{Duration, Instant};

use trimtab_proto::v1 as wire;
use wire::watch_request::Kind as Request;

use super::WatchProtocol;
use crate::load_report::GroupReport;
use crate::watch::subscriptions::{Subscriptions, WatchedService};

/// The maximum number of load reports in one message.
const LOADS_MAX: usize = 1_024;

/// The maximum number of failing instances in one message.
const INSTANCE_ERRORS_MAX: usize = 64;

/// The time between load reports, if the replica does not set it.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Bounds of the interval that a replica may set.
const REPORT_INTERVAL_MIN: Duration = Duration::from_millis(50);
const REPORT_INTERVAL_MAX: Duration = Duration::from_secs(60);

impl WatchProtocol {
    /// Queues a report of the load since the last report. The first report contains all groups.
    /// Does nothing while messages wait, so that reports do not accumulate.
    pub fn report_load(&mut self, subscriptions: &Subscriptions, now: Instant) {
        if !self.outbox.is_empty() {
            return;
        }
        let all = !std::mem::replace(&mut self.has_reported, true);
        let mut loads: Vec<wire::GroupLoad> = Vec::new();
        let mut instance_errors: Vec<wire::InstanceErrors> = Vec::new();
        for watched in subscriptions.services() {
            let errors = watched.loads().take_instance_errors().into_iter();
            instance_errors.extend(errors.map(|(instance_id, errors)| wire::InstanceErrors {
                service: watched.name.to_string(),
                instance_id: instance_id.to_string(),
                errors,
                client_errors: 0,
            }));
            let reports = watched.loads().report(now, all).into_iter();
            loads.extend(reports.map(|report| load_to_wire(watched, report)));
        }
        instance_errors.sort_by_key(|instance| std::cmp::Reverse(instance.errors));
        instance_errors.truncate(INSTANCE_ERRORS_MAX);
        for part in loads.chunks(LOADS_MAX) {
            self.outbox
                .push_back(Request::LoadReports(wire::LoadReports {
                    loads: part.to_vec(),
                    instance_errors: std::mem::take(&mut instance_errors),
                }));
        }
    }
}

pub(super) fn report_interval(welcome: &wire::Welcome) -> Duration {
    let interval = welcome.report_interval.as_ref();
    let interval = interval.and_then(trimtab_proto::duration::parse);
    let interval = interval.unwrap_or(REPORT_INTERVAL);
    interval.clamp(REPORT_INTERVAL_MIN, REPORT_INTERVAL_MAX)
}

/// A report of the calls in flight, if there are any.
pub(super) fn calls_in_flight(watched: &WatchedService) -> Option<Request> {
    let groups = watched.loads().in_flight().into_iter();
    let loads = groups.map(|(group, in_flight)| wire::GroupLoad {
        service: watched.name.to_string(),
        group: group.to_string(),
        in_flight: in_flight.into(),
        ..wire::GroupLoad::default()
    });
    let loads: Vec<wire::GroupLoad> = loads.collect();
    (!loads.is_empty()).then(|| {
        Request::LoadReports(wire::LoadReports {
            loads,
            ..wire::LoadReports::default()
        })
    })
}

fn load_to_wire(watched: &WatchedService, report: GroupReport) -> wire::GroupLoad {
    wire::GroupLoad {
        service: watched.name.to_string(),
        group: report.group.to_string(),
        calls: report.calls,
        errors: report.errors,
        latency_total: report.latency_total.try_into().ok(),
        last_call_age: report.last_call_age.and_then(|age| age.try_into().ok()),
        latency_buckets: report.latencies,
        in_flight: report.in_flight.into(),
        ..wire::GroupLoad::default()
    }
}
