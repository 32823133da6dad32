//! Encodes load reports for the watch stream.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, Instant};

use prost::Message as _;
use trimtab_proto::REPORTED_INSTANCES_MAX;
use trimtab_proto::v1 as wire;
use wire::watch_request::Kind as Request;

use super::{WatchProtocol, hello};
use crate::caller_info::CallerInfo;
use crate::load_report::{GroupReport, Loads};
use crate::watch::subscriptions::{Subscriptions, WatchedService};

/// Maximum group entries per message.
const LOADS_MAX: usize = 1_024;

/// Size at which a new message is started, since replicas reject messages with too many fields.
const MESSAGE_BYTES_MAX: usize = 256 << 10;

/// Default reporting interval, used if the replica doesn't specify one.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Bounds on the interval that a replica can request.
const REPORT_INTERVAL_MIN: Duration = Duration::from_millis(50);
const REPORT_INTERVAL_MAX: Duration = Duration::from_secs(60);

impl WatchProtocol {
    /// Queues a report covering the time since the last one.
    ///
    /// A stream's first report includes idle groups. To keep reports from piling up, this does
    /// nothing while other messages are queued.
    pub fn report_load(&mut self, subscriptions: &Subscriptions, now: Instant) {
        if !self.outbox.is_empty() {
            return;
        }

        let includes_idle = !self.has_reported;
        self.has_reported = true;

        let services = subscriptions.services().map(WatchedService::loads);
        let reports = take_reports(services, now, includes_idle).into_iter();
        self.outbox.extend(reports.map(Request::LoadReports));
    }
}

/// Returns the messages for a one-off stream that flushes these services' unreported load.
///
/// The result is empty if there is nothing to report.
pub fn final_report(
    caller: &CallerInfo,
    services: &[Arc<Loads>],
    now: Instant,
) -> Vec<wire::WatchRequest> {
    let includes_idle = false;
    let mut reports = take_reports(services.iter(), now, includes_idle);
    if reports.is_empty() {
        return Vec::new();
    }

    // Report nothing as in flight. This is the last report, so the registry would never learn that
    // those requests had finished.
    for load in reports.iter_mut().flat_map(|report| &mut report.loads) {
        load.in_flight = 0;
    }

    // Connect as an observer, so that the registry doesn't wait for acks from this stream.
    let hello = Request::Hello(wire::Hello {
        observer: true,
        ..hello(caller)
    });
    // Replicas only accept reports for services that the stream subscribes to.
    let subscriptions = services.iter().map(|loads| {
        Request::Subscribe(wire::Subscribe {
            service: loads.service().to_string(),
            ..wire::Subscribe::default()
        })
    });

    std::iter::once(hello)
        .chain(subscriptions)
        .chain(reports.into_iter().map(Request::LoadReports))
        .map(|kind| wire::WatchRequest { kind: Some(kind) })
        .collect()
}

/// Drains the services' counters into wire messages.
fn take_reports<'a>(
    services: impl Iterator<Item = &'a Arc<Loads>>,
    now: Instant,
    includes_idle: bool,
) -> Vec<wire::LoadReports> {
    let mut loads = Vec::new();
    for service_loads in services {
        for report in service_loads.report(now, includes_idle) {
            loads.push(load_to_wire(service_loads.service(), report));
        }
    }
    split_into_messages(loads)
}

/// Splits `loads` into size-limited messages.
fn split_into_messages(loads: Vec<wire::GroupLoad>) -> Vec<wire::LoadReports> {
    let mut reports: Vec<wire::LoadReports> = Vec::new();
    let mut bytes = 0;
    for load in loads {
        let length = load.encoded_len();
        match reports.last_mut() {
            Some(last) if last.loads.len() < LOADS_MAX && bytes < MESSAGE_BYTES_MAX => {
                last.loads.push(load)
            }
            _ => {
                reports.push(wire::LoadReports { loads: vec![load] });
                bytes = 0;
            }
        }
        bytes += length;
    }
    reports
}

pub(super) fn report_interval(welcome: &wire::Welcome) -> Duration {
    welcome
        .report_interval
        .as_ref()
        .and_then(trimtab_proto::duration::parse)
        .unwrap_or(REPORT_INTERVAL)
        .clamp(REPORT_INTERVAL_MIN, REPORT_INTERVAL_MAX)
}

/// Returns a report containing only in-flight counts, or `None` if nothing is in flight.
pub(super) fn in_flight_report(watched: &WatchedService) -> Option<Request> {
    let loads: Vec<wire::GroupLoad> = watched
        .loads()
        .in_flight()
        .into_iter()
        .map(|(group, in_flight)| wire::GroupLoad {
            service: watched.name.to_string(),
            group: group.to_string(),
            in_flight: in_flight.into(),
            ..wire::GroupLoad::default()
        })
        .collect();

    (!loads.is_empty()).then_some(Request::LoadReports(wire::LoadReports { loads }))
}

fn instances_to_wire(report: &GroupReport) -> Vec<wire::InstanceLoad> {
    let instances = report.counts.instances.iter();
    let mut instances: Vec<_> = instances
        .map(|(id, counts)| wire::InstanceLoad {
            instance_id: id.to_string(),
            requests: counts.requests,
            errors: counts.errors.failed,
            overloaded: counts.overloaded,
            client_errors: counts.errors.client,
            redirects: counts.errors.redirects,
            latency_micros: counts.latency_total.as_micros() as u64,
        })
        .collect();

    // Reports can only list so many instances, so keep those with the most errors.
    instances.sort_by_key(|instance| Reverse((instance.errors, instance.client_errors)));
    instances.truncate(REPORTED_INSTANCES_MAX);
    instances
}

fn load_to_wire(service: &str, report: GroupReport) -> wire::GroupLoad {
    let counts = &report.counts;
    wire::GroupLoad {
        service: service.to_owned(),
        group: report.group.to_string(),
        instances: instances_to_wire(&report),
        requests: counts.requests,
        errors: counts.errors.failed,
        client_errors: counts.errors.client,
        unreachable: counts.unreachable,
        latency_total: counts.latency_total.try_into().ok(),
        last_request_age: report.last_request_age.and_then(|age| age.try_into().ok()),
        latency_buckets: counts.latencies.to_counts(),
        in_flight: report.in_flight.into(),
        by_rule: report.by_rule,
        methods: report.methods,
        fallback_requests: counts.fallback_requests,
        fallback_errors: counts.fallback_errors,
        retried: counts.retried,
        samples: report.counts.samples,
    }
}
