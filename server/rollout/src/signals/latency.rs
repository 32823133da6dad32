//! The `latency` signal, which compares successful requests after normalizing for the request mix.

mod tail;

use std::collections::{BTreeMap, BTreeSet};

use trimtab_load::methods::COMBINED_METHODS_MAX;
use trimtab_load::scrape::names::Metric;
use trimtab_load::table::{Method, Row, Sums};
use trimtab_load::threshold::Threshold;
use trimtab_load::window::Window;
use trimtab_proto::requests::method;
use trimtab_proto::v1::MetricUnit;
use trimtab_registry::rollout::SAFE_SHARE_MAX;

use self::tail::Tails;
use super::Comparison;
use super::means::Assessor;
use super::series::{
    ALL_AGES, MeanComparison, Measurements, Observation, Rule, Scope, Series, SeverityCap,
};
use crate::assessment::{Assessment, Classification, Context};
use crate::finding::{Caveat, NoData, Quantity};
use crate::interval::{Interval, Origin};
use crate::settings::Settings;
use crate::sides::Sides;
use crate::statistics::sign_test;
use crate::statistics::tally::{Breakdown, Tally, instance_segment};
use crate::step::{LONG_WINDOW, Stage};

/// Outside the bake, the latency threshold is at least this many times the control's latency.
/// Earlier steps have a cold canary, and later steps put more load on the canary than on the
/// control.
const RATIO_OUTSIDE_BAKE: f64 = 10.0;

/// Minimum threshold ratio for pre-bake steps with a share of 25% or more.
const RATIO_NEAR_BAKE: f64 = 2.0;

/// Significance level (sign test) for an instance being slower than its peers.
const SLOW_INSTANCE_ALPHA: f64 = 1e-3;

/// Multiplier on the threshold ratio for percentiles and individual methods, which are noisier.
const DETAIL_FACTOR: f64 = 1.25;

/// A method's latency includes the time to transfer the response body, but only if the control's
/// mean transfer time is below this limit.
///
/// Longer transfers are streams or downloads, whose duration depends on the caller.
const BODY_MS_MAX: f64 = 100.0;

#[derive(Debug)]
pub(super) struct Latency {
    settings: Settings,
    /// The control's body transfer time per method, in milliseconds.
    body_times: BTreeMap<Method, Tally>,
    step: StepWindows,
    assessor: Assessor,
}

/// Latencies over the last few minutes of this step, in milliseconds.
#[derive(Debug)]
struct StepWindows {
    all: Series,
    methods: BTreeMap<Method, Series>,
    tails: Tails,
    /// The canary's latencies in each interval, by instance.
    instances: Window<Breakdown>,
    /// In-flight time per request, used when callers don't report latency.
    estimate: Series,
}

impl Comparison for Latency {
    fn start_step(&mut self) {
        self.step = StepWindows::new();
    }

    fn record(&mut self, context: &Context<'_>, interval: &Interval) -> Assessment {
        if interval.requests() > 0 {
            self.record_methods(context, interval);
            self.step.record(context, interval);
        }

        let mean_rule = self.mean_rule(context);
        let mut detail_rule = Rule {
            scope: Scope::Detail,
            ..mean_rule.clone()
        };
        detail_rule.threshold.ratio *= DETAIL_FACTOR;

        let Some(mut comparison) = self.step.all.compare(context, &mean_rule) else {
            return self.assess_estimate(context, detail_rule);
        };

        let outlier = self.slow_instance(context);
        self.downgrade_if_one_instance(&mut comparison, outlier.clone());
        // Per-method latencies and percentiles aren't broken down by instance, so a slow instance
        // can't be excluded. While any instance is slow, cap those comparisons at inconclusive.
        detail_rule.cap =
            outlier.map(|outlier| SeverityCap::new(Classification::Inconclusive, outlier));

        let mut comparisons = vec![comparison];
        // Percentiles cover all methods, so skip them if the plan ignores any method.
        if self.settings.ignored_methods.is_empty() {
            let adjusted_means = || {
                self.step
                    .all
                    .most_favorable_view(context, &mean_rule)
                    .values(ALL_AGES)
            };
            comparisons.extend(
                self.step
                    .tails
                    .compare(context, &detail_rule, adjusted_means),
            );
        }

        // Skip "other", whose request mix can differ between the releases.
        let methods = self
            .step
            .methods
            .iter()
            .filter(|(name, _)| &***name != method::OTHER);
        comparisons.extend(methods.filter_map(|(name, series)| {
            let rule = Rule {
                name: name.to_string(),
                quantity: Quantity::MethodLatency(name.to_string()),
                scope: Scope::Method,
                ..detail_rule.clone()
            };
            series.compare(context, &rule)
        }));

        // The canary is cold if any value passes only because of the JIT compilation allowance.
        let is_cold = comparisons.iter().any(|comparison| {
            comparison.metric.canary() > comparison.metric.threshold() - mean_rule.allowance
                && !comparison.metric.exceeds_threshold
        });
        self.assessor
            .assess(comparisons, is_cold.then_some(NoData::StillCompiling))
    }
}

impl Latency {
    pub(super) fn new(signal: &'static str, settings: Settings) -> Self {
        Self {
            settings,
            body_times: BTreeMap::new(),
            step: StepWindows::new(),
            assessor: Assessor::new(signal),
        }
    }

    fn record_methods(&mut self, context: &Context<'_>, interval: &Interval) {
        let tables = interval.sides.as_ref().map(|sample| &sample.table);
        let names: BTreeSet<_> = tables
            .canary
            .methods()
            .chain(tables.control.methods())
            .map(|(name, _)| name)
            .collect();
        let is_timed = |row: &&Row| row.is_success() && row.sums.micros > 0;

        let mut all = Observation::default();
        for name in names {
            let has_capacity =
                self.body_times.len() < COMBINED_METHODS_MAX || self.body_times.contains_key(name);
            if !has_capacity || self.settings.ignores(name) {
                continue;
            }

            let control: Sums = tables.control.rows_for(name).iter().filter(is_timed).sum();
            let body_time = self.body_times.entry(name.clone()).or_default();
            *body_time += Tally::new(control.body_micros as f64 / 1e3, control.requests as f64);
            let includes_body = body_time.mean().is_some_and(|mean| mean < BODY_MS_MAX);

            let latencies = tables.map(|table| {
                let mut latencies = Breakdown::default();
                for Row { set, sums, .. } in table.rows_for(name).iter().filter(is_timed) {
                    let body_micros = if includes_body { sums.body_micros } else { 0 };
                    let micros = sums.micros as f64 + body_micros as f64;
                    latencies.add(*set, Tally::new(micros / 1e3, sums.requests as f64));
                }
                latencies
            });

            let series = self.step.methods.entry(name.clone()).or_default();
            if let Some(observation) = series.record(context.clock.observed_intervals, &latencies) {
                all.merge(observation);
            }
        }
        self.step.all.push(context.clock.observed_intervals, all);
    }

    /// Returns the rule for overall mean latency in this step.
    fn mean_rule(&self, context: &Context<'_>) -> Rule {
        let ratio = match context.step.stage {
            Stage::Bake => 1.0,
            Stage::BeforeBake if context.step.share >= SAFE_SHARE_MAX => RATIO_NEAR_BAKE,
            Stage::BeforeBake | Stage::AfterBake | Stage::FullTraffic => RATIO_OUTSIDE_BAKE,
        };
        let threshold = self.settings.threshold.at_least(Threshold::new(ratio, 0.0));
        Rule {
            allowance: compilation_allowance_ms(context).unwrap_or(0.0),
            ..Rule::new(
                "mean",
                Quantity::Latency,
                MetricUnit::Milliseconds,
                threshold,
            )
        }
    }

    /// Downgrades the result to inconclusive if the mean would pass without the slowest instance.
    fn downgrade_if_one_instance(&self, mean: &mut MeanComparison, outlier: Option<Caveat>) {
        if mean.classification < Classification::Inconclusive {
            return;
        }

        let instances: Breakdown = self.step.instances.iter().sum();
        let means = instances.without_worst().mean().zip(instances.all.mean());
        let factor = means.map_or(1.0, |(rest, all)| rest / all);
        let without_worst = Sides::new(factor * mean.metric.canary(), mean.metric.control());

        if !mean.rule.exceeds_threshold(without_worst) {
            mean.classification = Classification::Inconclusive;
            mean.caveat = Some(outlier.unwrap_or(Caveat::OnlySlowestInstance));
        }
    }

    /// Reports a canary instance that is significantly slower than its peers.
    fn slow_instance(&self, context: &Context<'_>) -> Option<Caveat> {
        let window = &self.step.instances;
        // Reuse `Sides`, with the instance as the canary and its peers as the control.
        let means = |latencies: &Breakdown, segment| {
            let instance = latencies.segments.get(&segment)?.mean();
            let peers = latencies.without(segment).mean();
            Sides::new(instance, peers).both()
        };

        let all: Breakdown = window.iter().sum();
        let segment = all.worst()?;
        let Sides {
            canary: slowest,
            control: peers,
        } = means(&all, segment)?;

        let intervals = || -> Vec<_> {
            window
                .iter()
                .filter_map(|interval| means(interval, segment))
                .collect()
        };
        let is_significant = slowest > self.settings.threshold.above(peers)
            && sign_test::p_value(&intervals()) < SLOW_INSTANCE_ALPHA;
        if !is_significant {
            return None;
        }

        let id = context
            .instances
            .canary
            .iter()
            .map(|instance| instance.id())
            .find(|id| instance_segment(id) == segment)?;
        Some(Caveat::SlowInstance {
            instance: id.clone(),
            instance_ms: slowest,
            peer_ms: peers,
        })
    }

    /// Estimates latency from in-flight requests using Little's law.
    ///
    /// A single open stream can inflate the estimate, so it never triggers a rollback.
    fn assess_estimate(&mut self, context: &Context<'_>, detail_rule: Rule) -> Assessment {
        let rule = Rule {
            name: "estimated mean".to_owned(),
            quantity: Quantity::EstimatedLatency,
            cap: Some(SeverityCap::new(
                Classification::Inconclusive,
                Caveat::Estimated,
            )),
            ..detail_rule
        };
        let estimate = self.step.estimate.compare(context, &rule);

        let blocker = match context.origin {
            Origin::Callers => estimate.is_some().then_some(NoData::NoLatencyReports),
            Origin::Both | Origin::Instances => Some(NoData::NoLatencySeries),
        };
        self.assessor
            .assess(estimate.into_iter().collect(), blocker)
    }
}

impl StepWindows {
    fn new() -> Self {
        Self {
            all: Series::default(),
            methods: BTreeMap::new(),
            tails: Tails::default(),
            instances: Window::new(LONG_WINDOW),
            estimate: Series::default(),
        }
    }

    fn record(&mut self, context: &Context<'_>, interval: &Interval) {
        let now = context.clock.observed_intervals;
        let loads = interval.sides.as_ref().map(|sample| &sample.load);
        self.tails.record(now, loads);

        let mut instances = Breakdown::default();
        for (id, load) in &interval.sides.canary.instances {
            if !load.latency_total.is_zero() {
                let latency = Tally::new(
                    1e3 * load.latency_total.as_secs_f64(),
                    load.successes() as f64,
                );
                instances.all += latency;
                instances.segments.insert(instance_segment(id), latency);
            }
        }
        self.instances.push(instances);

        if !loads.control.is_timed() && context.origin != Origin::Instances {
            let in_flight = loads.map(|load| {
                Tally::new(
                    1e3 * load.time_in_flight.as_secs_f64(),
                    load.requests as f64,
                )
            });
            self.estimate.record(now, &in_flight.map(Breakdown::from));
        }
    }
}

/// Returns how much more CPU time per request the canary uses than the control, in milliseconds.
/// Returns `None` unless the canary's JVM is still compiling.
///
/// Compilation can explain at most this much extra latency, so the value is added to the latency
/// threshold.
fn compilation_allowance_ms(context: &Context<'_>) -> Option<f64> {
    if !context.metrics.canary.is_compiling() {
        return None;
    }

    let cpu = context.metrics.as_ref().map(|release| {
        let seconds = *release.window.counters.get(&Metric::Cpu)?;
        Tally::new(1e3 * seconds, release.window.requests).mean()
    });
    let Sides { canary, control } = cpu.both()?;
    Some((canary - control).max(0.0))
}
