//! The `cpu`, `outbound-requests` and `resource-growth` signals, which are based on instance
//! metrics.

use std::collections::BTreeSet;

use trimtab_load::scrape::names::{Metric, Peer};
use trimtab_load::threshold::Threshold;
use trimtab_proto::v1::MetricUnit;

use super::means::MeanSample;
use super::series::{Rule, Scope, SeverityCap};
use crate::assessment::{Classification, Context};
use crate::finding::{Caveat, NoData, Quantity};
use crate::interval::Interval;
use crate::metrics::release::ReleaseMetrics;
use crate::settings::Settings;
use crate::sides::{Side, Sides};
use crate::statistics::tally::Tally;

/// CPU time is only compared if the releases' per-instance loads are within this factor of each
/// other. At different loads, background work skews the CPU time per request.
const LOAD_RATIO_MAX: f64 = 1.5;

/// Gauges that are checked for leaks.
const GAUGES: [GaugeCheck; 3] = [
    GaugeCheck {
        metric: Metric::Files,
        unit: MetricUnit::Count,
        ratio_factor: 1.0,
        increase_min: 20.0,
    },
    GaugeCheck {
        metric: Metric::Threads,
        unit: MetricUnit::Count,
        ratio_factor: 1.0,
        increase_min: 20.0,
    },
    GaugeCheck {
        metric: Metric::Memory,
        unit: MetricUnit::Bytes,
        ratio_factor: 4.0 / 3.0,
        increase_min: 20e6,
    },
];

/// Threshold margin for the error rate of outgoing requests: one percentage point.
const ERROR_RATE_MARGIN: f64 = 0.01;

/// Leak detection parameters for one gauge.
struct GaugeCheck {
    metric: Metric,
    unit: MetricUnit,
    /// Multiplier on the plan's threshold ratio.
    ratio_factor: f64,
    /// Minimum growth that counts as a leak. It must also exceed 10% of the control's value.
    increase_min: f64,
}

/// An interval's samples, or the reason there are none.
type SampleResult = Result<Vec<MeanSample>, NoData>;

/// Measures CPU time per request, in milliseconds.
pub(super) fn cpu(context: &Context<'_>, _: &Interval, settings: &Settings) -> SampleResult {
    let releases = comparable_releases(context)?;
    let rates = releases.map(|release| release.window.requests / release.seconds);
    let load_ratio = rates.canary / rates.control;
    if !has_series(releases, Metric::Cpu) {
        return Err(NoData::NoCpuSeries);
    }
    if !(1.0 / LOAD_RATIO_MAX..=LOAD_RATIO_MAX).contains(&load_ratio) {
        return Err(NoData::UnequalLoad(load_ratio));
    }

    let mut rule = Rule::new(
        "CPU per request",
        Quantity::Cpu,
        MetricUnit::Milliseconds,
        settings.threshold,
    );
    if releases.canary.is_compiling() {
        rule.cap = Some(SeverityCap::new(Classification::Skipped, Caveat::Compiling));
    }

    Ok(vec![sample_releases(rule, releases, |release| {
        Tally::new(
            1e3 * release.latest.count(Metric::Cpu),
            release.latest.requests,
        )
    })])
}

/// Measures the number of outgoing requests per request served, and the outgoing error rate.
///
/// Instance metrics may only cover database traffic, so load reports are used as well. The default
/// margin allows for one extra outgoing request caused by a cold cache.
pub(super) fn outgoing_requests(
    context: &Context<'_>,
    interval: &Interval,
    settings: &Settings,
) -> SampleResult {
    let sides = &interval.outgoing;
    let scraped = scraped_outgoing_requests(context, settings);
    if sides.canary.is_empty() || sides.control.is_empty() {
        return scraped.map_err(|reason| NoData::NoOutgoingReports(Box::new(reason)));
    }

    let mut samples = scraped.unwrap_or_default();
    samples.extend(reported_outgoing_requests(interval, settings.threshold));
    Ok(samples)
}

fn reported_outgoing_requests(interval: &Interval, threshold: Threshold) -> Vec<MeanSample> {
    let outgoing = &interval.outgoing;
    let services: BTreeSet<_> = outgoing
        .canary
        .keys()
        .chain(outgoing.control.keys())
        .collect();

    let samples = services.into_iter().flat_map(|service| {
        let requests = |side| outgoing[side].get(service).copied().unwrap_or_default();
        let noun = format!("requests to {service}");
        let per_request_tally = |side| {
            Tally::new(
                requests(side).requests as f64,
                interval.sides[side].load.requests as f64,
            )
        };
        let error_tally =
            |side| Tally::new(requests(side).errors as f64, requests(side).requests as f64);
        [
            detail_sample(
                per_request_rule(&noun, threshold),
                Sides::from_fn(per_request_tally),
            ),
            detail_sample(
                error_rate_rule(&noun, threshold),
                Sides::from_fn(error_tally),
            ),
        ]
    });
    samples.collect()
}

fn scraped_outgoing_requests(context: &Context<'_>, settings: &Settings) -> SampleResult {
    let releases = comparable_releases(context)?;
    let mut samples = Vec::new();
    let peers = Peer::ALL.into_iter();
    for peer in peers.filter(|peer| has_series(releases, Metric::Outgoing(*peer))) {
        let outgoing = Metric::Outgoing(peer);
        let noun = Metric::Outgoing(peer).noun();
        samples.push(per_request_sample(
            noun,
            outgoing,
            releases,
            settings.threshold,
        ));

        let rule = error_rate_rule(noun, settings.threshold);
        samples.push(sample_releases(rule, releases, |release| {
            Tally::new(
                release.latest.count(Metric::Failed(peer)),
                release.latest.count(outgoing),
            )
        }));
    }

    require_any(samples, NoData::NoOutgoingSeries)
}

/// Checks for leaks. A gauge must be both high and still growing, so a full pool or cache passes.
pub(super) fn growth(context: &Context<'_>, _: &Interval, settings: &Settings) -> SampleResult {
    let releases = comparable_releases(context)?;
    let samples = GAUGES.into_iter().filter_map(|check| {
        let metric = check.metric;
        let gauges = releases.map(|release| release.gauges.get(&metric)).both()?;
        let threshold = Threshold::new(
            check.ratio_factor * settings.threshold.ratio,
            settings.threshold.margin,
        );
        let noun = metric.noun();
        let leak_increase = check.increase_min.max(gauges.control.last_minute / 10.0);
        let mut rule = Rule::new(noun, Quantity::Gauge(noun), check.unit, threshold);
        // Only a gauge's latest value matters.
        rule.age_limit = 1;

        // A leak must show growth overall, and a quarter of that minimum growth recently.
        let gauge = gauges.canary;
        if gauge.last_minute - gauge.first_minute <= leak_increase {
            rule.cap = Some(SeverityCap::new(Classification::Pass, Caveat::NotRising));
        } else if gauge.last_minute - gauge.previous_minute <= leak_increase / 4.0 {
            rule.cap = Some(SeverityCap::new(
                Classification::Inconclusive,
                Caveat::MayHaveLeveledOff,
            ));
        }

        let sides = gauges.map(|gauge| Tally::new(gauge.last_minute, 1.0).into());
        Some(MeanSample { rule, sides })
    });

    require_any(samples.collect(), NoData::NoGaugeSeries)
}

/// Returns both releases' metrics, or the reason they can't be compared.
fn comparable_releases<'a>(context: &'a Context<'_>) -> Result<Sides<&'a ReleaseMetrics>, NoData> {
    let releases = context.metrics.as_ref();
    let mut unusable = Side::BOTH
        .into_iter()
        .filter(|side| releases[*side].is_unusable);
    let problem = unusable.find_map(|side| releases[side].problem.as_ref());

    let instances = releases.map(|release| release.instances);
    let reason = if instances.canary == 0 && instances.control == 0 {
        NoData::NoMetrics(None)
    } else if instances.canary == 0 {
        NoData::NoMetrics(Some(Side::Canary))
    } else if let Some(problem) = problem {
        NoData::Scrape(problem.clone())
    } else if instances.control == 0 {
        NoData::NoMetrics(Some(Side::Control))
    } else {
        return Ok(releases);
    };
    Err(reason)
}

fn has_series(releases: Sides<&ReleaseMetrics>, metric: Metric) -> bool {
    releases
        .map(|release| release.window.counters.get(&metric))
        .both()
        .is_some()
}

fn per_request_sample(
    name: &str,
    metric: Metric,
    releases: Sides<&ReleaseMetrics>,
    threshold: Threshold,
) -> MeanSample {
    sample_releases(per_request_rule(name, threshold), releases, |release| {
        Tally::new(release.latest.count(metric), release.latest.requests)
    })
}

fn per_request_rule(name: &str, threshold: Threshold) -> Rule {
    Rule::new(
        name,
        Quantity::PerRequest(name.to_owned()),
        MetricUnit::Unspecified,
        threshold,
    )
}

fn error_rate_rule(noun: &str, threshold: Threshold) -> Rule {
    let name = format!("failed {noun}");
    let threshold = Threshold::new(threshold.ratio, ERROR_RATE_MARGIN);
    Rule::new(
        &name,
        Quantity::ErrorRate(noun.to_owned()),
        MetricUnit::Ratio,
        threshold,
    )
}

fn sample_releases(
    rule: Rule,
    releases: Sides<&ReleaseMetrics>,
    tally: impl Fn(&ReleaseMetrics) -> Tally,
) -> MeanSample {
    detail_sample(rule, releases.map(tally))
}

/// Creates a sample with `Scope::Detail`, which requires stronger evidence because a few events can
/// dominate the mean.
fn detail_sample(rule: Rule, tallies: Sides<Tally>) -> MeanSample {
    let scope = Scope::Detail;
    let sides = tallies.map(Into::into);
    let rule = Rule { scope, ..rule };
    MeanSample { rule, sides }
}

/// Returns `Err(otherwise)` if `samples` is empty.
fn require_any(samples: Vec<MeanSample>, otherwise: NoData) -> SampleResult {
    if samples.is_empty() {
        Err(otherwise)
    } else {
        Ok(samples)
    }
}
