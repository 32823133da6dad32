//! The `in-flight` and `response-size` signals, which catch hung responses and empty pages served
//! with status 200.

use std::collections::BTreeSet;

use trimtab_load::table::Row;
use trimtab_load::threshold::Threshold;
use trimtab_proto::requests::Status;
use trimtab_proto::requests::method::OTHER;
use trimtab_proto::v1::MetricUnit;

use super::LATENCY;
use super::means::MeanSample;
use super::options::settings_for;
use super::series::{Rule, Scope, SeverityCap};
use crate::assessment::{Classification, Context};
use crate::finding::{Caveat, NoData, Quantity};
use crate::interval::{Interval, Origin};
use crate::settings::Settings;
use crate::sides::Sides;
use crate::statistics::tally::{Breakdown, Tally};
use crate::step::interval_seconds;

/// Samples in-flight requests, scaling the control's count to the canary's traffic.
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
    let mut in_flight = interval
        .sides
        .as_ref()
        .map(|sample| sample.load.time_in_flight.as_secs_f64() / seconds);

    // Scale the control's count to the canary's traffic level, using the ratio of their weights. A
    // sticky user can push the canary above its share, so use the observed traffic ratio if it's
    // higher.
    let share = context.step.fraction();
    let requests = context.requests.map(|requests| requests as f64);
    let scale = (share / (1.0 - share)).max(requests.canary / requests.control.max(1.0));
    // Add 1 because in-flight counts are sampled, so a reported 0 may have missed a request.
    in_flight.control = (in_flight.control + 1.0) * scale + context.preexisting_streams;

    // In-flight requests grow in proportion to latency, so allow at least the plan's latency ratio.
    let latency_ratio = settings_for(&context.rollout.plan, LATENCY).threshold.ratio;
    let threshold = settings
        .threshold
        .at_least(Threshold::new(latency_ratio, 0.0));
    Ok(vec![MeanSample {
        rule: Rule::new(
            "in-flight requests",
            Quantity::InFlight,
            MetricUnit::Count,
            threshold,
        ),
        sides: in_flight.map(|in_flight| Tally::new(in_flight, 1.0).into()),
    }])
}

/// Samples the size of each method's OK responses.
pub(super) fn size(
    context: &Context<'_>,
    interval: &Interval,
    settings: &Settings,
) -> Result<Vec<MeanSample>, NoData> {
    let Sides { canary, control } = interval.sides.as_ref().map(|sample| &sample.table);
    let lacks_methods = interval.sides.control.load.requests > 0 && control.requests() == 0;
    if context.origin != Origin::Callers || lacks_methods {
        return Err(NoData::NoSizeReports);
    }

    let methods: BTreeSet<_> = canary
        .methods()
        .chain(control.methods())
        .map(|(name, _)| name)
        .filter(|method| !settings.ignores(method))
        .collect();
    // If any method is newly compressed, treat the "other" row as compressed too. Response samples
    // name every method, but the table may have merged that method into "other".
    let is_compressed = |method: &str| {
        let mut compressed = interval.newly_compressed.iter();
        compressed.any(|name| name == method || method == OTHER)
    };

    let samples = methods.into_iter().map(|method| MeanSample {
        rule: Rule {
            must_not_fall: true,
            scope: Scope::Method,
            cap: is_compressed(method).then_some(SeverityCap::new(
                Classification::Pass,
                Caveat::NewlyCompressed,
            )),
            ..Rule::new(
                method,
                Quantity::ResponseSize(method.to_string()),
                MetricUnit::Bytes,
                settings.threshold,
            )
        },
        sides: Sides::new(canary, control).map(|table| response_bytes(table.rows_for(method))),
    });
    Ok(samples.collect())
}

/// Tallies the size of OK responses, in bytes.
fn response_bytes(rows: &[Row]) -> Breakdown {
    let mut bytes = Breakdown::default();
    for row in rows.iter().filter(|row| row.status == Status::OK) {
        let tally = Tally::new(row.sums.bytes as f64, row.sums.requests as f64);
        bytes.add(row.set, tally);
    }
    bytes
}
