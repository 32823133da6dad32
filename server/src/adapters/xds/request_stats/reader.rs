//! Converts Envoy's OTLP metric exports into load reports.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use trimtab_load::dependencies::Requests;
use trimtab_load::load::Load;
use trimtab_load::samples::SampleKey;
use trimtab_load::table::{Row, Sums};
use trimtab_proto::latency::Latencies;
use trimtab_proto::requests::{BUCKET_SETS, Outcome, Status, method};
use trimtab_proto::xds::v1::{ExportMetricsServiceRequest, HistogramDataPoint, KeyValue};
use trimtab_registry::name::ServiceName;

use super::config::ORIGIN_SAMPLE_ONE_IN;
use crate::adapters::xds::names;
use crate::adapters::xds::report::{Report, Target};
use crate::callers::reports::hang_limits::HangLimits;
use crate::callers::views::encoded_view::Published;

/// Envoy response flags for requests that never reached an instance.
const UNREACHABLE_FLAGS: &[&str] = &["UF", "UH", "UO", "NC"];

/// Envoy response flags for requests that the instance aborted.
const UPSTREAM_RESET_FLAGS: &[&str] = &["UC", "UR", "UPE"];

/// Envoy response flags for requests that the caller aborted or that hit the idle timeout.
const DOWNSTREAM_RESET_FLAGS: &[&str] = &["DC", "DR", "DPE", "SI"];

/// Number of `|`-separated fields in a series tag.
const TAG_FIELDS: usize = 8;

/// Precedes the wait time of a request that was fully sent upstream. Envoy omits the `0` until
/// then.
const FULLY_SENT_PREFIX: &str = "0+";

/// The `GRPC` field when a gRPC request gets a non-gRPC response: Envoy's synthesized UNKNOWN (2),
/// with no leading `=` and no status from the instance. See [`parse_grpc_status`] for the format.
const NON_GRPC_RESPONSE: &str = "2=";

/// A parsed series tag. See [`super::config`] for the format.
struct Key<'a> {
    method: &'a str,
    /// The set that the request's bucket belongs to, if reported.
    bucket_set: Option<u8>,
    /// The Envoy sub-zone that identifies the instance, if any. [`names::instance`] decodes it.
    instance: &'a str,
    extra: Extra<'a>,
    status: Status,
    group: &'a str,
    cluster: &'a str,
}

/// A tag's `EXTRA` field. Its meaning depends on the metric, so each meaning has an accessor.
struct Extra<'a>(&'a str);

/// Converts an export to a report, ignoring unrecognized series. `now` is the time since the
/// replica started.
pub(in crate::adapters::xds) fn read(
    now: Duration,
    export: &ExportMetricsServiceRequest,
    hang_limits: &mut HangLimits,
    latest: impl Fn(&ServiceName) -> Arc<Published>,
) -> Report {
    let metrics = export
        .resource_metrics
        .iter()
        .flat_map(|resource| &resource.instrumentation_library_metrics)
        .flat_map(|scope| &scope.metrics);
    let mut report = Report::default();

    // Process the histograms first, because the latency of completed requests determines which
    // in-flight requests count as hanging.
    for point in metrics
        .clone()
        .flat_map(|metric| &metric.histogram)
        .flat_map(|histogram| &histogram.data_points)
    {
        if let Some(key) = Key::parse(&point.attributes)
            && let Some(target) = Target::find(key.cluster, key.group, &latest)
            && let Some(timings) = parse_latencies(point)
        {
            if key.status.outcome() == Outcome::Success {
                hang_limits.latencies_mut(target.service()).add_responses(
                    now,
                    &target.group,
                    &timings.latencies,
                );
            }
            record_histogram(&mut report, &key, &target, timings);
        }
    }

    let mut targets = HashMap::new();
    for metric in metrics {
        for point in metric.sum.iter().flat_map(|sum| &sum.data_points) {
            if let Some(key) = Key::parse(&point.attributes)
                && let Ok(value @ 1..) = u64::try_from(point.as_int)
                && let Some(target) = targets
                    .entry((key.cluster, key.group))
                    .or_insert_with(|| Target::find(key.cluster, key.group, &latest))
                && let Some(status) = status_to_record(now, hang_limits, &metric.name, &key, target)
            {
                record_counter(
                    &mut report,
                    &metric.name,
                    &Key { status, ..key },
                    target,
                    value,
                );
            }
        }
    }

    report
}

/// Returns the status to record for a series, or `None` to skip the series.
///
/// A hanging request is counted while it's still in flight. Its later cancellation is skipped to
/// avoid counting the request twice. In-flight requests are also recorded in `hang_limits`, which
/// uses them to detect long polling.
fn status_to_record(
    now: Duration,
    hang_limits: &mut HangLimits,
    metric: &str,
    key: &Key<'_>,
    target: &Target,
) -> Option<Status> {
    let service = target.service();
    match (metric, key.extra.wait()) {
        ("trimtab.waiting", wait) => {
            let wait = wait?;
            hang_limits
                .latencies_mut(service)
                .record_pending_request(now, &target.group);
            (wait == hang_limits.limit(service)).then_some(Status::TIMEOUT)
        }
        ("trimtab.cancelled", Some(wait))
            if hang_limits.latencies_mut(service).is_unusual_wait(wait) =>
        {
            (wait < hang_limits.limit(service)).then_some(Status::TIMEOUT)
        }
        ("trimtab.cancelled", _) => Some(Status::CANCELED),
        _ => Some(key.status),
    }
}

/// Records a data point from the latency histogram, which covers every request that got a response.
fn record_histogram(report: &mut Report, key: &Key<'_>, target: &Target, timings: Load) {
    let status = key.status;
    let requests = timings.latencies.requests();

    if status == Status::NO_INSTANCE {
        report.add_dropped(target, requests);
    } else {
        let load = response_load(status, requests);
        let is_success = status.outcome() == Outcome::Success;
        report.add_to_group(
            target,
            if is_success {
                load.merge(timings)
            } else {
                load
            },
        );
    }

    // Skip named routes, because they run the Lua filter and their requests are recorded from the
    // per-method series.
    if key.extra.route_name().is_empty() {
        let sums = Sums {
            requests,
            micros: timings.latency_total.as_micros() as u64,
            ..Sums::default()
        };
        report.add_row(target, method::OTHER, key.row(sums));
    }
}

/// Adds a counter's value to the report, dispatching on the metric name.
fn record_counter(report: &mut Report, metric: &str, key: &Key<'_>, target: &Target, value: u64) {
    let status = key.status;
    let mut sums = Sums::default();
    match metric {
        "trimtab.open" => return report.add_in_flight(target, value),
        "trimtab.instance_requests" if status != Status::NO_INSTANCE => {
            return report.add_to_instance(
                target,
                key.instance,
                instance_load(target, status, value),
            );
        }
        "trimtab.instance_micros" if status.outcome() == Outcome::Success => {
            return report.add_instance_latency(target, key.instance, Duration::from_micros(value));
        }
        "trimtab.origin_successes" | "trimtab.origin_micros" | "trimtab.origin_others" => {
            return record_origin(report, metric, key, target, value);
        }
        "trimtab.samples" => return report.add_samples(target, key.sample_key(), value),
        "trimtab.cancelled" | "trimtab.waiting" => {
            report.add_requests(target, key.instance, ambiguous_load(status, value));
            sums.requests = value;
        }
        "trimtab.method_requests" => sums.requests = value,
        "trimtab.method_micros" => sums.micros = value,
        "trimtab.method_body_micros" => sums.body_micros = value,
        "trimtab.method_bytes" => sums.bytes = value,
        _ => return,
    }

    report.add_row(target, key.method, key.row(sums));
}

/// Attributes a gateway's requests to their source host.
///
/// Two access loggers report source hosts, one sampled and one unsampled, and a request can appear
/// in both. To avoid double counting, successes are taken only from the sampled logger, and other
/// statuses only from the unsampled logger.
fn record_origin(report: &mut Report, metric: &str, key: &Key<'_>, target: &Target, value: u64) {
    let Some(host) = key.extra.source_host() else {
        return;
    };

    let estimate = value.saturating_mul(ORIGIN_SAMPLE_ONE_IN);
    let is_success = key.status.outcome() == Outcome::Success;
    let requests = match metric {
        "trimtab.origin_successes" if is_success => {
            Requests::from_successes(estimate, Duration::ZERO)
        }
        "trimtab.origin_micros" if is_success => {
            Requests::from_successes(0, Duration::from_micros(estimate))
        }
        "trimtab.origin_others" if !is_success => {
            Requests::from_load(&Load::from_status(key.status, value))
        }
        _ => return,
    };

    let sum = report
        .origins
        .entry((host, target.service().clone()))
        .or_default();
    *sum = sum.merge(requests);
}

/// Builds an instance's load, without counting a request that the load report (LRS) also counts.
fn instance_load(target: &Target, status: Status, requests: u64) -> Load {
    let mut load = response_load(status, requests);

    // To Envoy, any response is a success unless it's a server error, as UNIMPLEMENTED (12) is.
    let is_server_error = status == Status::grpc(12)
        || (status.outcome() == Outcome::Failure && !status.is_overload());
    if !is_server_error && !target.exports_all_instance_requests() {
        load.requests = 0;
    }
    load
}

/// Builds the load for `requests` requests that got the same response.
fn response_load(status: Status, requests: u64) -> Load {
    if status.is_overload() {
        ambiguous_load(status, requests)
    } else {
        load_with_status(status, requests)
    }
}

/// Builds the load for `requests` requests with the same status.
fn load_with_status(status: Status, requests: u64) -> Load {
    Load {
        ambiguous_errors: 0,
        last_request_age: Some(Duration::ZERO),
        ..Load::from_status(status, requests)
    }
}

/// Like [`load_with_status`], for failures that a healthy instance can also produce, such as when
/// callers exceed a rate limit or abandon a long poll.
fn ambiguous_load(status: Status, requests: u64) -> Load {
    let load = load_with_status(status, requests);
    Load {
        ambiguous_errors: load.errors,
        ..load
    }
}

fn parse_latencies(point: &HistogramDataPoint) -> Option<Load> {
    let counts: Option<Vec<u32>> = point
        .bucket_counts
        .iter()
        .map(|count| (*count).try_into().ok())
        .collect();
    let latencies = Latencies::from_counts(&counts?).ok()?;
    if latencies.requests() == 0 {
        return None;
    }

    Some(Load {
        latencies,
        // The cast saturates and converts NaN to 0.
        latency_total: Duration::from_micros(point.sum as u64),
        ..Load::default()
    })
}

impl Key<'_> {
    /// Finds the first tag that has Trimtab's format and parses it. Ignores tags added by the
    /// user's own Envoy configuration.
    fn parse(tags: &[KeyValue]) -> Option<Key<'_>> {
        tags.iter().flat_map(|tag| &tag.value).find_map(|tag| {
            let mut fields = tag.string_value.splitn(TAG_FIELDS, '|');
            let (method, bucket_set) = fields.next()?.split_once('#').unwrap_or_default();
            Some(Key {
                method,
                bucket_set: bucket_set.parse().ok().filter(|set| *set < BUCKET_SETS),
                instance: fields.next()?,
                extra: Extra(fields.next()?),
                status: classify(
                    fields.next()?.parse().unwrap_or(0),
                    fields.next()?,
                    fields.next()?,
                ),
                group: fields.next()?,
                cluster: fields.next()?,
            })
        })
    }

    /// Parses the output of `compare` in `response_features.lua`.
    fn sample_key(&self) -> SampleKey {
        let mut parts = self.extra.sample_parts();
        let body = parts.next();
        SampleKey {
            method: self.method.to_owned(),
            status: self.status,
            set: self.bucket_set,
            instance: names::instance(self.instance),
            has_fields: body == Some("fields"),
            is_compressed: body == Some("compressed"),
            missing_features: parts.map(str::to_owned).collect(),
        }
    }

    fn row(&self, sums: Sums) -> Row {
        Row {
            status: self.status,
            set: self.bucket_set,
            sums,
        }
    }
}

impl Extra<'_> {
    /// For the latency histogram, returns the route's name, which is empty for an unnamed route.
    fn route_name(&self) -> &str {
        self.0
    }

    /// For `trimtab.waiting` and `trimtab.cancelled`, returns how long the request waited for a
    /// response, or `None` if it wasn't fully sent.
    fn wait(&self) -> Option<Duration> {
        let millis = self.0.strip_prefix(FULLY_SENT_PREFIX)?.parse().ok()?;
        Some(Duration::from_millis(millis))
    }

    /// For `trimtab.origin_*`, returns the address that the request came from.
    fn source_host(&self) -> Option<IpAddr> {
        self.0.parse().ok()
    }

    /// For `trimtab.samples`, returns the kind of body, followed by the missing response features.
    fn sample_parts(&self) -> impl Iterator<Item = &str> {
        self.0.split(',')
    }
}

/// Derives a request's status from its HTTP code, gRPC status and Envoy response flags.
///
/// `flags` is a comma-separated list, or `-` if there are none.
fn classify(code: u16, flags: &str, grpc_field: &str) -> Status {
    let has_any_flag =
        |wanted: &[&str]| flags != "-" && flags.split(',').any(|flag| wanted.contains(&flag));
    let grpc = parse_grpc_status(grpc_field);
    let status = match grpc {
        Some(grpc) if code == 200 => Status::grpc(grpc),
        _ => Status::http(code),
    };
    // Envoy reports UNKNOWN (2) for a gRPC response that was cut off before its status arrived.
    let is_unfinished = (200..300).contains(&code) && matches!(grpc, None | Some(2));

    match status.outcome() {
        // Either side may close a WebSocket, so reset flags after an upgrade don't indicate a
        // failure.
        _ if code == 101 => status,
        Outcome::Failure if has_any_flag(UNREACHABLE_FLAGS) => Status::NO_INSTANCE,
        _ if has_any_flag(&["UT"]) => Status::TIMEOUT,
        _ if is_unfinished && has_any_flag(UPSTREAM_RESET_FLAGS) => Status::BROKEN,
        Outcome::Failure if has_any_flag(UPSTREAM_RESET_FLAGS) => Status::RESET,
        _ if is_unfinished && has_any_flag(DOWNSTREAM_RESET_FLAGS) => Status::STREAM_CLOSED,
        // A gRPC request got a non-gRPC response. Anyone can cause this by sending gRPC to a web
        // page, so don't blame the instance.
        _ if code == 200 && grpc_field == NON_GRPC_RESPONSE => Status::CLIENT_ERROR,
        _ => status,
    }
}

/// Extracts the status number from a tag's `GRPC` field, which has the form `[=]NUMBER=[DIGIT]`.
///
/// The leading `=` means that the Lua filter saw a gRPC response. `DIGIT` is the first digit of the
/// status that the instance sent, and is absent if Envoy synthesized `NUMBER`.
fn parse_grpc_status(field: &str) -> Option<u16> {
    let (number, _digit) = field.rsplit_once('=')?;
    number.trim_start_matches('=').parse().ok()
}
