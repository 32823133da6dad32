//! The sources of `in-flight` and `response-size`. They find responses that never end, and empty pages with
//! the status 200.

use std::collections::BTreeSet;

use trimtab_load::table::Row;
use trimtab_load::threshold::Threshold;
use trimtab_proto::requests::Status;
use trimtab_proto::requests::method::OTHER;
use trimtab_proto::v1::MetricUnit;

use super::LATENCY;
use super::means::MeanSample;
use super::options::settings_for;
use super::series::{Rule, Scope};
use crate::assessment::{Classification, Context};
use crate::finding::{Caveat, NoData, Quantity};
use crate::interval::{Interval, Origin};
use crate::settings::Settings;
use crate::sides::Sides;
use crate::statistics::tally::{Breakdown, Tally};
use crate::step::interval_seconds;

/// The calls in flight. Those of the control are scaled to the calls of the canary.
pub(super) fn in_flight(
    context: &Context<'_>,
    interval: &Interval,
    settings: &Settings,
) -> Result<Vec<MeanSample>, NoData> {
    if context.origin == Origin::Instances {
        return Err(NoData::NoInFlightReports);
    }
    if interval.requests() == 0 {
        return Ok(Vec::new());
    }

    let seconds = f64::from(interval_seconds(&context.rollout.plan));
    let mut open = interval
        .sides
        .as_ref()
        .map(|sample| sample.load.time_in_flight.as_secs_f64() / seconds);

    // The control's open calls are scaled by the ratio of the shares. A sticky user can give the
    // canary more calls than its share, so the ratio of the actual calls is used if it is higher.
    let share = context.step.fraction();
    let requests = context.requests.map(|requests| requests as f64);
    let scale = (share / (1.0 - share)).max(requests.canary / requests.control.max(1.0));
    // Callers sample their open calls, so a count of 0 may have missed one.
    open.control = (open.control + 1.0) * scale + context.preexisting_streams;

    // A slower canary has proportionally more calls in flight. So this threshold must allow at
    // least the ratio that the plan allows for the latency.
    let slower = settings_for(&context.rollout.plan, LATENCY).threshold.ratio;
    let threshold = settings.threshold.at_least(Threshold::new(slower, 0.0));
    Ok(vec![MeanSample {
        rule: Rule::new(
            "open calls",
            Quantity::InFlight,
            MetricUnit::Count,
            threshold,
        ),
        sides: open.map(|open| Tally::new(open, 1.0).into()),
    }])
}

/// The bytes of each method's responses with the status OK.
pub(super) fn size(
    context: &Context<'_>,
    interval: &Interval,
    settings: &Settings,
) -> Result<Vec<MeanSample>, NoData> {
    let Sides { canary, control } = interval.sides.as_ref().map(|sample| &sample.table);
    if context.origin != Origin::Callers
        || interval.sides.control.load.requests > 0 && control.requests() == 0
    {
        return Err(NoData::NoSizeReports);
    }

    let methods: BTreeSet<_> = canary
        .methods()
        .chain(control.methods())
        .map(|(name, _)| name)
        .filter(|method| !settings.ignores(method))
        .collect();
    // The row "other" sums up the methods that the table has no room for. Samples still name those
    // methods, so any newly compressed method may be in that row.
    let is_compressed = |method: &str| {
        let mut compressed = interval.newly_compressed.iter();
        compressed.any(|name| name == method || method == OTHER)
    };

    let observed = methods.into_iter().map(|method| MeanSample {
        rule: Rule {
            must_not_fall: true,
            scope: Scope::Method,
            caveat: is_compressed(method)
                .then_some((Classification::Pass, Caveat::NewlyCompressed)),
            ..Rule::new(
                method,
                Quantity::ResponseSize(method.to_string()),
                MetricUnit::Bytes,
                settings.threshold,
            )
        },
        sides: Sides::new(canary, control).map(|table| response_bytes(table.rows_for(method))),
    });
    Ok(observed.collect())
}

/// The bytes of the responses with the status OK.
fn response_bytes(rows: &[Row]) -> Breakdown {
    let mut bytes = Breakdown::default();
    for row in rows.iter().filter(|row| row.status == Status::OK) {
        let tally = Tally::new(row.sums.bytes as f64, row.sums.requests as f64);
        bytes.count(row.set, tally);
    }
    bytes
}
