//! Converts load reports from their wire format, clamping inconsistent counts.

use std::time::Duration;

use trimtab_load::load::Load;
use trimtab_load::samples::Samples;
use trimtab_load::table::Table;
use trimtab_proto::latency::{BUCKETS, Latencies};
use trimtab_proto::v1;
use trimtab_registry::rejection::Invalid;

use crate::callers::reports::report_limit::REPORT_INTERVAL;
use crate::callers::reports::totals::ReportedLoad;

/// Converts an optional duration, treating a negative value from a buggy sender as absent.
fn optional_duration(duration: Option<prost_types::Duration>) -> Option<Duration> {
    duration.and_then(|duration| trimtab_proto::duration::parse(&duration))
}

/// Estimates total in-flight time by assuming that each request spanned the report interval.
pub(crate) fn time_in_flight(requests: u64) -> Duration {
    REPORT_INTERVAL.saturating_mul(u32::try_from(requests).unwrap_or(u32::MAX))
}

/// Converts a per-instance report entry, and takes its counts out of the `unassigned` ones.
///
/// Verdicts name callers by their group totals, so a caller must not be able to blame an instance
/// for errors that those don't include.
pub(crate) fn instance_load(reported: &v1::InstanceLoad, unassigned: &mut Load) -> Load {
    let take = |count: u64, left: &mut u64| {
        let taken = count.min(*left);
        *left -= taken;
        taken
    };

    let errors = take(reported.errors, &mut unassigned.errors);
    Load {
        requests: take(reported.requests, &mut unassigned.requests),
        errors,
        ambiguous_errors: reported.overloaded.min(errors),
        client_errors: take(reported.client_errors, &mut unassigned.client_errors),
        redirects: take(reported.redirects, &mut unassigned.redirects),
        latency_total: Duration::from_micros(reported.latency_micros),
        ..Load::default()
    }
}

/// Converts a per-group report entry.
pub(crate) fn load(reported: &v1::GroupLoad) -> Result<ReportedLoad, Invalid> {
    let latencies = Latencies::from_counts(&reported.latency_buckets).map_err(|too_many| {
        Invalid::new(
            "load_reports.loads.latency_buckets",
            format_args!("{} counts", too_many.0),
            format!("must have at most {BUCKETS} counts"),
        )
    })?;

    let errors = reported.errors.min(reported.requests);
    // Only periodic reports count toward `time_in_flight`. Callers also send an extra report before
    // an ack, which carries nothing but in-flight counts and so has no `last_request_age`.
    let is_sample = reported.last_request_age.is_some();
    let table = Table::from_messages(&reported.methods);
    let load = Load {
        requests: reported.requests,
        errors,
        fallback_requests: reported.fallback_requests,
        fallback_errors: reported.fallback_errors.min(reported.fallback_requests),
        retried: reported.retried,
        client_errors: reported.client_errors.min(reported.requests - errors),
        unreachable: reported.unreachable,
        time_in_flight: time_in_flight(if is_sample { reported.in_flight } else { 0 }),
        latency_total: optional_duration(reported.latency_total).unwrap_or_default(),
        latencies,
        last_request_age: optional_duration(reported.last_request_age),
        ..Load::default()
    };

    Ok(ReportedLoad {
        load: load.with_counts_of(&table),
        table,
        samples: Samples::from_messages(&reported.samples),
    })
}
