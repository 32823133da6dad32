//! Converts load reports from messages.

use std::time::Duration;

use trimtab_proto::latency::{BUCKETS, Latencies};
use trimtab_proto::v1;
use trimtab_registry::name::GroupName;
use trimtab_registry::rejection::Invalid;

use crate::load::group_load::{Called, Load};

/// A duration that may be absent or, from a faulty sender, negative. Both mean none.
pub(super) fn optional_duration(duration: Option<prost_types::Duration>) -> Option<Duration> {
    duration.and_then(|duration| trimtab_proto::duration::parse(&duration))
}

/// The group that a load report is about.
pub(crate) fn called(group: &str) -> Result<Called, Invalid> {
    match group {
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
