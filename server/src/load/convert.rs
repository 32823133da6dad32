//! Converts load reports from messages, and back.

use std::time::Duration;

use trimtab_proto::latency::{BUCKETS, Latencies};
use trimtab_proto::v1;
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::rejection::Invalid;

use crate::convert::duration;
use crate::load::group_load::Load;
use crate::load::reports::Called;

/// A duration that may be absent or, from a faulty sender, negative. Both mean none.
fn optional_duration(duration: Option<prost_types::Duration>) -> Option<Duration> {
    duration.and_then(|duration| trimtab_proto::duration::parse(&duration))
}

/// The group that a load report is about.
pub(crate) fn called(reported: &v1::GroupLoad) -> Result<Called, Invalid> {
    match reported.group.as_str() {
        "" => Ok(None),
        group => GroupName::parse(group).map(Some),
    }
}

/// The load in a report.
pub(crate) fn load(reported: &v1::GroupLoad) -> Result<Load, Invalid> {
    let latencies = Latencies::from_counts(&reported.latency_buckets).map_err(|too_many| {
        Invalid::new(
            "load_reports.loads.latency_buckets",
            format_args!("{} counts", too_many.0),
            format!("must have at most {BUCKETS}"),
        )
    })?;
    Ok(Load {
        calls: reported.calls,
        errors: reported.errors.min(reported.calls),
        latency_total: optional_duration(reported.latency_total).unwrap_or_default(),
        latencies,
        last_call_age: optional_duration(reported.last_call_age),
    })
}

/// A load report for another replica.
pub(crate) fn load_message(service: &ServiceName, called: &Called, load: Load) -> v1::GroupLoad {
    v1::GroupLoad {
        service: service.to_string(),
        group: called
            .as_ref()
            .map_or_else(String::new, GroupName::to_string),
        calls: load.calls,
        errors: load.errors,
        latency_total: Some(duration(load.latency_total)),
        last_call_age: load.last_call_age.map(duration),
        latency_buckets: load.latencies.to_counts(),
        // `CallsInFlight` has them by caller.
        in_flight: 0,
    }
}
