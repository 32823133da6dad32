//! Detects service-wide degradation and unhealthy controls.
//!
//! The other signals check whether the canary is worse than the control, which misses two cases:
//!
//! - The canary harms both releases equally, for example by overloading a shared database.
//!   Comparing the whole service with its baseline catches this.
//! - The control is the worse release, for example after a migration, so rolling back would cause
//!   an outage.

mod baseline;
mod control;
mod successes;

use prost::Message;
use trimtab_load::rate::{FAILURES_MIN, Fault, LATENCY_ALARM_THRESHOLD, significantly_exceeds};
use trimtab_load::summary::Summary;
use trimtab_load::table::Row;
use trimtab_load::threshold::Threshold;
use trimtab_load::window::Window;
use trimtab_proto::v1::{Metric, MetricUnit};
use trimtab_registry::rollout::{Plan, SAFE_SHARE_MAX};
use trimtab_registry::route::WHOLE;

use self::baseline::Baseline;
pub(crate) use self::baseline::REQUESTS_MIN;
use self::successes::Successes;
use crate::assessment::{Assessment, Classification, Context, metric};
use crate::finding::{NoData, Service};
use crate::interval::Interval;
use crate::settings::Settings;
use crate::sides::{Side, Sides};
use crate::statistics::outliers::Outliers;
use crate::statistics::tally::{Breakdown, Tally};
use crate::step::{MINUTE, Phase, SETTLING, interval_seconds};

/// Threshold for the service-wide error rate, relative to the baseline.
const SERVICE_ERROR_THRESHOLD: Threshold = Threshold::new(2.0, 0.01);

/// The number of analysis intervals in a quarter of a minute.
///
/// A service is degraded if it exceeds a threshold in every quarter of the last minute, or in each
/// of the last three minutes.
const QUARTER: u32 = MINUTE / 4;

/// A release's last minute is only evaluated if the release had traffic in at least this many of
/// the minute's four quarters.
const QUARTERS_MIN: usize = 3;

/// How far back the analysis looks when the canary has all traffic.
const WINDOW: u32 = 30 * MINUTE;

#[derive(Debug)]
pub(crate) struct Health {
    pub(crate) state: State,
    settings: HealthSettings,
    outliers: Sides<Outliers>,
    window: Window<Period>,
}

/// Signal settings that also apply to the service-wide comparison.
#[derive(Debug)]
pub(crate) struct HealthSettings {
    pub(crate) failures: Settings,
    pub(crate) successes: Settings,
    pub(crate) latency: Settings,
}

/// The checkpointed part of [`Health`].
#[derive(Clone, PartialEq, Message)]
pub(crate) struct State {
    #[prost(message, required, tag = "1")]
    baseline: Baseline,
    #[prost(message, required, tag = "2")]
    successes: Successes,
    /// The control's fault rate as of the last time the control was worse than the canary. Excludes
    /// routine client errors and redirects.
    #[prost(double, tag = "4")]
    control_faults: f64,
    /// Set while the control has more unsuccessful requests than the canary.
    #[prost(message, optional, tag = "10")]
    control_problem: Option<control::Unsuccessful>,
    /// Recent unsuccessful requests across both releases.
    #[prost(message, required, tag = "6")]
    recent_unsuccessful: Tally,
    /// The value of `recent_unsuccessful` just before a recent step back, if there was one.
    #[prost(message, optional, tag = "7")]
    before_step_back: Option<Tally>,
    /// The interval length that `successes` was measured with.
    #[prost(uint32, tag = "8")]
    interval_seconds: u32,
    /// Service-wide errors since the step started. If the baseline was recorded during an outage,
    /// the count restarts when the service recovers.
    #[prost(message, required, tag = "9")]
    step_failures: Tally,
}

/// One interval's traffic, both service-wide and per release.
#[derive(Debug)]
struct Period {
    all: Values,
    sides: Sides<Values>,
    failed: Sides<Breakdown>,
    unsuccessful: Sides<Breakdown>,
}

/// The values that are compared with the baseline.
#[derive(Clone, Copy, Debug, Default)]
struct Values {
    failures: Tally,
    latency: Tally,
}

impl Health {
    /// Restores checkpointed state, or computes a baseline from the minutes `before` the rollout.
    pub(crate) fn new(
        stored: Option<State>,
        before: &[Summary],
        plan: &Plan,
        settings: HealthSettings,
    ) -> Self {
        let seconds = interval_seconds(plan);
        let mut state = stored.unwrap_or_else(|| State {
            baseline: Baseline::from_history(before, seconds, SERVICE_ERROR_THRESHOLD),
            ..State::default()
        });

        // A rollout learns the normal success rate from its first requests. When a bake starts, the
        // canary may already be causing harm, so take the rate from the traffic history instead. If
        // an earlier bake measured the rate with the same interval length, keep that measurement.
        if plan.is_bake && state.interval_seconds != seconds {
            state.successes = Successes::from_history(before, seconds);
        }
        state.interval_seconds = seconds;

        Self {
            state,
            settings,
            outliers: Sides::default(),
            window: Window::new(WINDOW),
        }
    }

    pub(crate) fn has_baseline(&self) -> bool {
        self.state.baseline.error_rate.is_some()
    }

    pub(crate) fn start_step(&mut self, is_step_back: bool) {
        self.state.before_step_back = is_step_back.then_some(self.state.recent_unsuccessful);
        self.state.step_failures = Tally::default();
        self.window.clear();
    }

    /// Resets the step's error count when a bake's timer restarts.
    pub(crate) fn restart_clock(&mut self) {
        self.state.step_failures = Tally::default();
    }

    pub(crate) fn record(&mut self, context: &Context<'_>, interval: &Interval) {
        if interval.requests() == 0 {
            return;
        }

        // Exclude overload statuses, since a single end user can trigger any number of 429s.
        let faults = |side, fault, settings: &Settings| {
            let is_excluded =
                |method: &str, row: &Row| settings.ignores(method) || row.status.is_overload();
            interval.sides[side].faults(fault, context.ready[side].len() > 1, is_excluded)
        };
        let failed = Sides::from_fn(|side| faults(side, Fault::Failure, &self.settings.failures));

        let failures = Sides::from_fn(|side| {
            let sample = &interval.sides[side];
            let outliers = &mut self.outliers[side];
            let failures = &failed[side];
            outliers.record(
                failures,
                sample.unattributed_requests(),
                &context.ready[side],
            );
            // Requests that couldn't reach one release went to the other, so they aren't
            // service-wide errors.
            let unreachable = Tally::new(1.0, 1.0) * sample.load.unreachable as f64;
            failures.all - outliers.outlier_tally(failures) - unreachable
        });
        let unsuccessful = Sides::from_fn(|side| {
            // Add the change in in-flight requests, so that requests count when they start. Errors
            // are reported immediately, but successful streams are only reported on completion,
            // which would skew the rate after a shift.
            let mut faults = faults(side, Fault::Unsuccessful, &self.settings.successes);
            let opened = interval.sides[side].opened.round();
            faults.all.requests = (faults.all.requests + opened).max(faults.all.total);
            faults
        });

        if self.is_baseline_period(context) {
            let control = &interval.sides.control;
            self.state.baseline.add_initial_requests(
                context.clock.added,
                failures.control,
                unsuccessful.control.all,
                &control.table,
            );
        }

        let baseline = &self.state.baseline;
        let sides = Sides::from_fn(|side| Values {
            failures: failures[side],
            latency: baseline.weighted_latency(&interval.sides[side].table, &self.settings.latency),
        });

        let mut all = Values::sum([sides.canary, sides.control].into_iter());
        all.failures += Tally::new(1.0, 1.0) * interval.no_instance as f64;
        all.failures.total +=
            self.state
                .successes
                .record(context, interval, &self.settings.successes);
        self.state.step_failures += all.failures;

        let mut period = Period {
            all,
            sides,
            failed,
            unsuccessful,
        };
        if context.step.share == WHOLE {
            // At 100%, the control is only finishing its slowest requests from before the switch,
            // which aren't representative.
            period.sides.control = Values::default();
            period.failed.control = Breakdown::default();
            period.unsuccessful.control = Breakdown::default();
        }
        self.window.push(period);

        self.update_state(context);
    }

    /// Updates the checkpointed state after an interval has been added to the window.
    fn update_state(&mut self, context: &Context<'_>) {
        // An outage that just started barely affects the one-minute average. Use the last
        // quarter-minute instead if its rate is higher.
        let [minute, quarter] = [MINUTE, QUARTER].map(|count| self.sum_unsuccessful(count));
        self.state.recent_unsuccessful = if quarter.mean() > minute.mean() {
            quarter
        } else {
            minute
        };

        if self.window.last(SETTLING).len() == SETTLING as usize {
            self.state.before_step_back = None;
            let minutes = self.sum_last(SETTLING).failures;
            let has_all_requests = context.step.phase == Phase::FullTraffic;
            let baseline = &mut self.state.baseline;
            if baseline.discard_outage(minutes, SERVICE_ERROR_THRESHOLD, has_all_requests) {
                self.state.step_failures = minutes;
            }
        }

        if !context.is_after_step_back() {
            self.compare_control(context);
        }
    }

    /// Returns whether the control's current traffic can contribute to the baseline.
    ///
    /// At larger shares or after a step back, the canary may be harming the control, which would
    /// contaminate the baseline.
    fn is_baseline_period(&self, context: &Context<'_>) -> bool {
        let step = context.step;
        if context.rollout.is_bake() {
            // A bake has no earlier, smaller step in which to observe the control. Record the
            // baseline at the bake's starting share instead.
            return context.rollout.is_at_starting_share() && step.phase == Phase::Bake;
        }

        let is_small = step.share < SAFE_SHARE_MAX || !self.has_baseline();
        let is_early = step.index == 0 || (step.phase == Phase::BeforeBake && is_small);
        is_early && context.rollout.stepped_back_from.is_none()
    }

    /// Evaluates the `service` signal.
    pub(crate) fn assess(&self, context: &Context<'_>) -> Assessment {
        let recent = self.assess_recent(context);
        if recent.classification == Classification::Pass && context.is_step_time_elapsed() {
            return self.assess_bake(context).unwrap_or(recent);
        }
        recent
    }

    /// Keeps a bake from passing while any value exceeds its threshold, even if not significantly.
    fn assess_bake(&self, context: &Context<'_>) -> Option<Assessment> {
        let mut values = self.sum_last(MINUTE);
        if context.step.relies_on_baseline {
            // This bake isn't compared with a control, so no other check covers errors over the
            // whole bake. Use the whole bake's error rate if it's higher than the last minute's.
            // Latency always uses the last minute, to allow for warm-up.
            if self.state.step_failures.mean() > values.failures.mean() {
                values.failures = self.state.step_failures;
            }
        } else if context.step.phase != Phase::Bake {
            return None;
        }

        let metrics = self.compare_with_baseline(values);
        let finding = Service::WorseThanBaseline {
            share: context.step.share,
            metric: metrics
                .iter()
                .find(|metric| metric.exceeds_threshold)?
                .clone(),
        };
        Some(Assessment {
            metrics,
            ..Assessment::new(Classification::Inconclusive, finding)
        })
    }

    /// Looks for a significant difference from the baseline.
    fn assess_recent(&self, context: &Context<'_>) -> Assessment {
        if self.state.baseline.error_rate.is_none() {
            return self.assess_without_baseline(context);
        }
        if context.rollout.is_service_hold_overridden {
            return Assessment::new(Classification::Skipped, Service::Overruled);
        }

        let worse = self
            .find_sustained_excess(context, MINUTE, QUARTER)
            .or_else(|| self.find_sustained_excess(context, SETTLING, MINUTE))
            .or_else(|| self.find_excess_at_full_traffic(context));
        let recent_excess = || {
            self.find_excess(context, QUARTER, QUARTER)
                .or_else(|| self.find_excess(context, MINUTE, MINUTE))
        };

        let assessment = if let Some(worse) = worse {
            Assessment::new(Classification::ServiceWorse, worse)
        } else if let Some(excess) = recent_excess() {
            Assessment::new(Classification::ServiceUnstable, excess)
        } else {
            Assessment::default()
        };
        Assessment {
            metrics: self.compare_with_baseline(self.sum_last(MINUTE)),
            ..assessment
        }
    }

    /// Checks for an outage, the only problem that is detectable without a baseline.
    fn assess_without_baseline(&self, context: &Context<'_>) -> Assessment {
        if let Some(finding) = self.find_outage(context) {
            return Assessment::new(Classification::ServiceWorse, finding);
        }

        let finding = NoData::NoBaseline {
            needed: REQUESTS_MIN,
        };
        Assessment::new(Classification::Skipped, finding)
    }

    /// Returns the release that exceeded the baseline thresholds throughout the last minute,
    /// provided the other release had traffic and stayed within them.
    pub(crate) fn only_degraded_side(&self, context: &Context<'_>) -> Option<Side> {
        // The first minute after a step back includes requests sent at the old weights. Wait two
        // minutes, so that the one-minute window no longer contains them.
        let is_comparable =
            context.rollout.stepped_back_from.is_none() || context.elapsed >= 2 * MINUTE;
        if !is_comparable {
            return None;
        }

        let minute = self.last_minute()?;
        let exceeds_threshold = |values| {
            self.compare_with_baseline(values)
                .iter()
                .any(|metric| metric.exceeds_threshold)
        };
        let side = Side::BOTH.into_iter().find(|side| {
            let other = minute[side.other()];
            exceeds_threshold(minute[*side])
                && other.failures.requests > 0.0
                && !exceeds_threshold(other)
        })?;
        self.persists_for_a_minute(side, exceeds_threshold)
            .then_some(side)
    }

    /// Returns whether the control recently exceeded the baseline thresholds while the canary
    /// didn't. The excess doesn't have to be statistically significant.
    pub(crate) fn is_canary_unaffected(&self) -> bool {
        let exceeds_threshold = |side: Side| {
            [MINUTE, SETTLING].into_iter().any(|count| {
                let values = Values::sum(self.window.last(count).map(|period| period.sides[side]));
                self.compare_with_baseline(values)
                    .iter()
                    .any(|metric| metric.exceeds_threshold)
            })
        };
        exceeds_threshold(Side::Control) && !exceeds_threshold(Side::Canary)
    }

    /// Detects a service that has failed most requests for a minute during a bake above 50%.
    ///
    /// Such an error rate is unacceptable whatever the baseline would have been.
    fn find_outage(&self, context: &Context<'_>) -> Option<Service> {
        if !context.step.relies_on_baseline || self.settings.failures.is_ignored {
            return None;
        }

        let failures = self.sum_last(SETTLING).failures;
        let is_mostly_failing = |failures: Tally| failures.total > failures.requests / 2.0;
        let is_outage = failures.total >= FAILURES_MIN as f64
            && is_mostly_failing(failures)
            && context.elapsed >= MINUTE
            && is_mostly_failing(self.sum_last(MINUTE).failures);
        is_outage.then_some(Service::Outage {
            share: context.step.share,
            failures,
        })
    }

    /// Checks the whole window, in thirds, once the canary has all traffic.
    ///
    /// The `error-rate` signal no longer runs at 100%, so this lets a low-traffic service's errors
    /// still add up to a finding.
    fn find_excess_at_full_traffic(&self, context: &Context<'_>) -> Option<Service> {
        let third = self.window.iter().len() as u32 / 3;
        if context.step.phase != Phase::FullTraffic || third <= MINUTE {
            return None;
        }
        self.find_excess(context, 3 * third, third)
    }

    /// Like [`Self::find_excess`], but returns `None` until the window holds `count` intervals.
    fn find_sustained_excess(
        &self,
        context: &Context<'_>,
        count: u32,
        chunk_length: u32,
    ) -> Option<Service> {
        if self.window.last(count).len() < count as usize {
            return None;
        }
        self.find_excess(context, count, chunk_length)
    }

    /// Finds a metric that exceeds its threshold over the last `count` intervals, both overall and
    /// in every chunk of `chunk_length` intervals.
    fn find_excess(&self, context: &Context<'_>, count: u32, chunk_length: u32) -> Option<Service> {
        let periods: Vec<_> = self.window.last(count).map(|period| period.all).collect();
        let chunks: Vec<_> = periods
            .chunks(chunk_length as usize)
            .map(|chunk| self.compare_with_baseline(Values::sum(chunk.iter().copied())))
            .collect();

        let all = self.sum_last(count);
        let (_, metric) = self
            .compare_with_baseline(all)
            .into_iter()
            .enumerate()
            .find(|(index, metric)| {
                let is_significant = metric.unit() != MetricUnit::Ratio
                    || significantly_exceeds(
                        all.failures.total,
                        metric.threshold() * all.failures.requests,
                    );
                metric.exceeds_threshold
                    && is_significant
                    && chunks.iter().all(|chunk| chunk[*index].exceeds_threshold)
            })?;

        Some(Service::WorseThanBaseline {
            share: context.step.share,
            metric,
        })
    }

    /// Compares `values` with the baseline. In the returned metrics, the `control` field holds the
    /// baseline value.
    fn compare_with_baseline(&self, values: Values) -> Vec<Metric> {
        let baseline = &self.state.baseline;
        let compare =
            |name: &str, unit, now: Tally, baseline: Option<f64>, threshold: Option<Threshold>| {
                let highest = threshold?.above(baseline?);
                Some(metric(
                    name,
                    unit,
                    Sides::new(now.mean(), baseline),
                    Some(highest),
                ))
            };

        let failures = compare(
            "error rate",
            MetricUnit::Ratio,
            values.failures,
            baseline.error_rate,
            self.failure_threshold(),
        );
        let latency = compare(
            "mean latency",
            MetricUnit::Milliseconds,
            values.latency,
            baseline.latency,
            self.latency_threshold(),
        );
        failures.into_iter().chain(latency).collect()
    }

    fn failure_threshold(&self) -> Option<Threshold> {
        let settings = &self.settings.failures;
        (!settings.is_ignored).then(|| SERVICE_ERROR_THRESHOLD.at_least(settings.threshold))
    }

    fn latency_threshold(&self) -> Option<Threshold> {
        let settings = &self.settings.latency;
        (!settings.is_ignored).then(|| LATENCY_ALARM_THRESHOLD.at_least(settings.threshold))
    }

    /// Returns both releases' unsuccessful requests over the last `count` intervals.
    fn sum_unsuccessful(&self, count: u32) -> Tally {
        self.window
            .last(count)
            .map(|period| period.unsuccessful.canary.all + period.unsuccessful.control.all)
            .sum()
    }

    fn sum_last(&self, count: u32) -> Values {
        Values::sum(self.window.last(count).map(|period| period.all))
    }

    /// Returns whether a release had a problem throughout the last minute. Requiring a full minute
    /// filters out brief stalls and slow requests left over from an earlier step.
    fn persists_for_a_minute(&self, side: Side, has_problem: impl Fn(Values) -> bool) -> bool {
        let quarters = (0..MINUTE).step_by(QUARTER as usize).map(move |start| {
            let periods = self.window.last(start + QUARTER).skip(start as usize);
            Values::sum(periods.map(|period| period.sides[side]))
        });
        let mut active = quarters.filter(|quarter| quarter.failures.requests > 0.0);
        active.clone().count() >= QUARTERS_MIN && active.all(has_problem)
    }

    /// Returns each release's values for the last minute, or `None` in the step's first minute.
    fn last_minute(&self) -> Option<Sides<Values>> {
        let minute = self.window.last(MINUTE);
        let sum = |side| Values::sum(minute.clone().map(|period| period.sides[side]));
        (minute.len() == MINUTE as usize).then(|| Sides::from_fn(sum))
    }
}

impl Values {
    fn sum(chunks: impl Iterator<Item = Values>) -> Values {
        chunks.fold(Values::default(), |sum, values| Values {
            failures: sum.failures + values.failures,
            latency: sum.latency + values.latency,
        })
    }
}
