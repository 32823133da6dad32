//! Detects service-wide degradation and unhealthy controls.
//!
//! The other signals check whether the canary is worse than the control, which misses two cases:
//!
//! - The canary harms both releases equally, for example by overloading a shared database.
//!   Comparing the whole service with its baseline catches this.
//! - The control is the worse release, for example after a migration, so rolling back would cause
//!   an outage.

mod baseline;
mod canary;
mod condition;
mod control;
mod faults;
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
pub(crate) use self::condition::Condition;
use self::faults::{Evidence, Faults};
use self::successes::Successes;
use crate::assessment::{Assessment, Classification, Context, metric};
use crate::finding::{NoData, Service};
use crate::interval::Interval;
use crate::settings::Settings;
use crate::sides::{Side, Sides};
use crate::statistics::outliers::Outliers;
use crate::statistics::tally::Tally;
use crate::step::{INTERVALS_PER_MINUTE, Phase, SETTLING, interval_seconds};

/// Threshold for the service-wide error rate, relative to the baseline.
const SERVICE_ERROR_THRESHOLD: Threshold = Threshold::new(2.0, 0.01);

/// An error rate this far above the service's threshold is an outage, which can't wait a minute.
const OUTAGE_MARGIN: f64 = 0.25;

/// Minimum share, in basis points, that a shipped release keeps in an early step back.
const EARLY_STEP_BACK_SHARE_MIN: u32 = 7_500;

/// An error rate that is an outage whatever the baseline would have been.
const OUTAGE_RATE_WITHOUT_BASELINE: f64 = 0.5;

/// The number of analysis intervals in a quarter of a minute.
///
/// A service is degraded if it exceeds a threshold in every quarter of the last minute, or in each
/// of the last three minutes.
const INTERVALS_PER_QUARTER: u32 = INTERVALS_PER_MINUTE / 4;

/// A release's last minute is only evaluated if the release had traffic in at least this many of
/// the minute's four quarters.
const ACTIVE_QUARTERS_MIN: usize = 3;

/// How far back the analysis looks when the canary has all traffic.
const WINDOW_INTERVALS: u32 = 30 * INTERVALS_PER_MINUTE;

/// Compares one service with its baseline, and its control with its canary.
#[derive(Debug)]
pub(crate) struct Health {
    pub(crate) state: HealthCheckpoint,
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
pub(crate) struct HealthCheckpoint {
    #[prost(message, required, tag = "1")]
    baseline: Baseline,
    #[prost(message, required, tag = "2")]
    successes: Successes,
    /// The control's fault rate as of the last time the control was worse than the canary. Excludes
    /// routine client errors and redirects.
    #[prost(double, tag = "4")]
    control_fault_rate: f64,
    /// Set while the control has more unsuccessful requests than the canary.
    #[prost(message, optional, tag = "12")]
    control_problem: Option<Evidence>,
    /// Set from when a step back shows that only the canary is failing, until the canary recovers.
    #[prost(message, optional, tag = "11")]
    canary_problem: Option<Evidence>,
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
    service: ErrorsAndLatency,
    sides: Sides<ErrorsAndLatency>,
    faults: Sides<Faults>,
    /// Whether any of the control's errors were excluded as cold-start errors.
    is_control_cold: bool,
}

/// The values that are compared with the baseline.
#[derive(Clone, Copy, Debug, Default)]
struct ErrorsAndLatency {
    failures: Tally,
    latency: Tally,
}

impl Health {
    /// Restores checkpointed state, or computes a baseline from the per-minute `history`.
    pub(crate) fn new(
        stored: Option<HealthCheckpoint>,
        history: &[Summary],
        plan: &Plan,
        settings: HealthSettings,
    ) -> Self {
        let seconds = interval_seconds(plan);
        let mut state = stored.unwrap_or_else(|| HealthCheckpoint {
            baseline: Baseline::from_history(history, seconds, SERVICE_ERROR_THRESHOLD),
            ..HealthCheckpoint::default()
        });

        // A rollout learns the normal success rate from its first requests. When a bake starts, the
        // canary may already be causing harm, so take the rate from the traffic history instead. If
        // an earlier bake measured the rate with the same interval length, keep that measurement.
        if plan.is_bake && state.interval_seconds != seconds {
            state.successes = Successes::from_history(history, seconds);
        }
        state.interval_seconds = seconds;

        Self {
            state,
            settings,
            outliers: Sides::default(),
            window: Window::new(WINDOW_INTERVALS),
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

        // Errors exclude overload statuses, since a single end user can trigger any number of 429s.
        // Unsuccessful requests include them, since that's how a weak control refuses its share.
        let is_ignored = |method: &str, _: &Row| self.settings.successes.ignores(method);
        let is_excluded = |method: &str, row: &Row| {
            self.settings.failures.ignores(method) || row.status.is_overload()
        };
        let faults = Sides::from_fn(|side| {
            let traffic = &interval.sides[side];
            let by_instance = context.ready[side].len() > 1;
            let successes = traffic.load.successes() as f64;
            Faults {
                failed: traffic.faults(Fault::Failure, by_instance, is_excluded),
                unsuccessful: traffic.faults(Fault::Unsuccessful, by_instance, is_ignored),
                in_flight_change: traffic.in_flight_change,
                stream_change: traffic.in_flight_change.round().max(-successes),
            }
        });

        let service_failures = Sides::from_fn(|side| {
            let traffic = &interval.sides[side];
            let outliers = &mut self.outliers[side];
            let failures = &faults[side].failed;
            outliers.record(
                failures,
                traffic.unattributed_requests(),
                &context.ready[side],
            );
            // Requests that couldn't reach one release went to the other, so they aren't
            // service-wide errors.
            let unreachable = Tally::new(1.0, 1.0) * traffic.load.unreachable as f64;
            // At 100%, callers only name the instance for failed requests. An ejected instance
            // would look like a healthy peer, and the instance that serves its traffic like an
            // outlier.
            let outlier = match context.step.phase {
                Phase::FullTraffic => Tally::default(),
                _ => outliers.outlier_tally(failures),
            };
            failures.all - outlier - unreachable
        });

        if self.is_baseline_period(context) {
            let control = &interval.sides.control;
            self.state.baseline.add_initial_requests(
                context.clock.added_intervals,
                service_failures.control,
                faults.control.started(),
                &control.table,
            );
        }

        let baseline = &self.state.baseline;
        let sides = Sides::from_fn(|side| ErrorsAndLatency {
            failures: service_failures[side],
            latency: baseline.weighted_latency(&interval.sides[side].table, &self.settings.latency),
        });

        let mut service = ErrorsAndLatency::sum([sides.canary, sides.control].into_iter());
        service.failures += Tally::new(1.0, 1.0) * interval.unroutable_requests as f64;
        let successes = &mut self.state.successes;
        let client_errors = successes.record(context, interval, &self.settings.successes);
        // Unlike other client errors, 429s aren't among the service's requests yet.
        let uncounted = (interval.requests() as f64 - service.failures.requests).max(0.0);
        service.failures += Tally::new(client_errors, client_errors.min(uncounted));
        self.state.step_failures += service.failures;

        let mut period = Period {
            service,
            sides,
            faults,
            is_control_cold: interval.sides.control.cold_start_errors > 0,
        };
        if context.step.share == WHOLE {
            // At 100%, the control is only finishing its slowest requests from before the switch,
            // which aren't representative.
            period.sides.control = ErrorsAndLatency::default();
            period.faults.control = Faults::default();
        }
        self.window.push(period);

        self.update_state(context);
    }

    /// Updates the checkpointed state after an interval has been added to the window.
    fn update_state(&mut self, context: &Context<'_>) {
        // An outage that just started barely affects the one-minute average. Use the last
        // quarter-minute instead if its rate is higher.
        let minute = self.sum_unsuccessful(INTERVALS_PER_MINUTE);
        let quarter = self.sum_unsuccessful(INTERVALS_PER_QUARTER);
        self.state.recent_unsuccessful = if quarter.mean() > minute.mean() {
            quarter
        } else {
            minute
        };

        if self.has_intervals(SETTLING) {
            self.state.before_step_back = None;
            let recent_failures = self.sum_last(SETTLING).failures;
            let baseline = &mut self.state.baseline;
            if baseline.discard_outage(recent_failures, SERVICE_ERROR_THRESHOLD, context.step.phase)
            {
                self.state.step_failures = recent_failures;
            }
        }

        self.update_canary_problem(context);
        if !context.is_after_step_back() {
            self.update_control_problem(context);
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
        let mut values = self.sum_last(INTERVALS_PER_MINUTE);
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
        if context.rollout.is_service_hold_overridden {
            return Assessment::new(Classification::Skipped, Service::Overruled);
        }

        let sustained_excess = self
            .find_failing_canary(context)
            .map(Service::OnlyCanaryFails)
            .or_else(|| self.find_sustained_excess(context))
            .or_else(|| self.find_outage(context));
        let recent_excess = || {
            self.find_excess(context, INTERVALS_PER_QUARTER, INTERVALS_PER_QUARTER)
                .or_else(|| self.find_excess(context, INTERVALS_PER_MINUTE, INTERVALS_PER_MINUTE))
                .or_else(|| self.earlier_canary_problem())
        };

        let assessment = if let Some(sustained_excess) = sustained_excess {
            Assessment::new(Classification::ServiceWorse, sustained_excess)
        } else if let Some(excess) = recent_excess() {
            Assessment::new(Classification::ServiceUnstable, excess)
        } else if self.has_baseline() {
            Assessment::default()
        } else {
            let needed = REQUESTS_MIN;
            Assessment::new(Classification::Skipped, NoData::NoBaseline { needed })
        };
        Assessment {
            metrics: self.compare_with_baseline(self.sum_last(INTERVALS_PER_MINUTE)),
            ..assessment
        }
    }

    /// Detects an outage while there is no control to compare with under similar load.
    ///
    /// A quarter of a minute is enough, unless stepping back would move a lot of traffic to a
    /// control that has been idle.
    fn find_outage(&self, context: &Context<'_>) -> Option<Service> {
        if context.step.phase != Phase::FullTraffic && !context.step.relies_on_baseline {
            return None;
        }

        let threshold = self.failure_threshold()?;
        let limit = match self.state.baseline.error_rate {
            Some(baseline) => threshold.above(baseline) + OUTAGE_MARGIN,
            None => OUTAGE_RATE_WITHOUT_BASELINE,
        };
        let rollout = context.rollout;
        let is_large_move = rollout.has_all_traffic()
            && rollout
                .step_back_target()
                .map(|step| rollout.plan.share(step))
                < Some(EARLY_STEP_BACK_SHARE_MIN);
        let count = if is_large_move {
            INTERVALS_PER_MINUTE
        } else {
            INTERVALS_PER_QUARTER
        };

        let mut periods = self.window.last(count);
        let is_sustained = periods.len() == count as usize
            && periods.all(|period| period.service.failures.mean() > Some(limit));
        if !is_sustained {
            return None;
        }

        // At low traffic, look further back for enough errors.
        let failures = (count..=SETTLING)
            .map(|count| self.sum_last(count).failures)
            .find(|failures| failures.total >= FAILURES_MIN as f64)?;
        (failures.mean()? > limit).then_some(Service::Outage {
            share: context.step.share,
            failures,
        })
    }

    /// Finds a metric that exceeds its threshold in every part of a window.
    fn find_sustained_excess(&self, context: &Context<'_>) -> Option<Service> {
        let mut windows = vec![(4, INTERVALS_PER_QUARTER), (3, INTERVALS_PER_MINUTE)];

        // A low-traffic service needs the whole step for its errors to become significant. Up to
        // the bake, the `error-rate` signal accumulates them instead.
        let third = self.window.iter().len() as u32 / 3;
        if context.step.phase > Phase::Bake && third > INTERVALS_PER_MINUTE {
            windows.push((3, third));
        }

        windows
            .into_iter()
            .filter(|(parts, length)| self.has_intervals(parts * length))
            .find_map(|(parts, length)| self.find_excess(context, parts * length, length))
    }

    /// Finds a metric that exceeds its threshold over the last `count` intervals, both overall and
    /// in every chunk of `chunk_length` intervals.
    fn find_excess(&self, context: &Context<'_>, count: u32, chunk_length: u32) -> Option<Service> {
        let periods: Vec<_> = self
            .window
            .last(count)
            .map(|period| period.service)
            .collect();
        let chunks: Vec<_> = periods
            .chunks(chunk_length as usize)
            .map(|chunk| self.compare_with_baseline(ErrorsAndLatency::sum(chunk.iter().copied())))
            .collect();

        let totals = self.sum_last(count);
        for (index, metric) in self.compare_with_baseline(totals).into_iter().enumerate() {
            // Only the error rate has a significance test.
            let is_significant = metric.unit() != MetricUnit::Ratio
                || significantly_exceeds(
                    totals.failures.total,
                    metric.threshold() * totals.failures.requests,
                );
            // Every comparison returns the same metrics in the same order.
            let is_sustained = chunks.iter().all(|chunk| chunk[index].exceeds_threshold);

            if metric.exceeds_threshold && is_significant && is_sustained {
                return Some(Service::WorseThanBaseline {
                    share: context.step.share,
                    metric,
                });
            }
        }
        None
    }

    fn exceeds_baseline_threshold(&self, values: ErrorsAndLatency) -> bool {
        self.compare_with_baseline(values)
            .iter()
            .any(|metric| metric.exceeds_threshold)
    }

    /// Compares `values` with the baseline. In the returned metrics, the `control` field holds the
    /// baseline value.
    fn compare_with_baseline(&self, values: ErrorsAndLatency) -> Vec<Metric> {
        let baseline = &self.state.baseline;
        let compare = |name: &str,
                       unit,
                       tally: Tally,
                       baseline: Option<f64>,
                       threshold: Option<Threshold>| {
            let limit = threshold?.above(baseline?);
            Some(metric(
                name,
                unit,
                Sides::new(tally.mean(), baseline),
                Some(limit),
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
            baseline.latency_ms,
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

    /// Returns whether one non-success rate significantly exceeds `threshold`, relative to another.
    fn is_higher(&self, faults: Tally, other: Tally, threshold: Threshold, alpha: f64) -> bool {
        let rates = self.abnormal_rate(faults).zip(self.abnormal_rate(other));
        rates.is_some_and(|(rate, other)| rate > threshold.above(other))
            && faults.p_value_above(other) < alpha
    }

    /// Returns the non-success rate minus the service's normal redirects and client errors.
    fn abnormal_rate(&self, faults: Tally) -> Option<f64> {
        Some((faults.mean()? - self.state.baseline.client_fault_rate()).max(0.0))
    }

    /// Returns both releases' unsuccessful requests over the last `count` intervals.
    fn sum_unsuccessful(&self, count: u32) -> Tally {
        let faults = self.sum_faults(count);
        faults.canary.at_worst() + faults.control.at_worst()
    }

    fn sum_faults(&self, count: u32) -> Sides<Faults> {
        let periods = self.window.last(count);
        Sides::from_fn(|side| periods.clone().map(|period| &period.faults[side]).sum())
    }

    fn sum_last(&self, count: u32) -> ErrorsAndLatency {
        ErrorsAndLatency::sum(self.window.last(count).map(|period| period.service))
    }

    /// Returns the window lengths to try when the canary has very little traffic.
    ///
    /// A short window forgets an outage that has ended, and a long one collects enough requests.
    /// All of them skip the step's first minute, which includes requests sent at the old weights.
    fn settled_windows(&self) -> impl Iterator<Item = u32> {
        let settled = (self.window.iter().len() as u32).saturating_sub(INTERVALS_PER_MINUTE);
        [SETTLING, 3 * SETTLING, WINDOW_INTERVALS]
            .into_iter()
            .map(move |count| count.min(settled))
    }

    /// Returns whether a release had a problem throughout the last minute. Requiring a full minute
    /// filters out brief stalls and slow requests left over from an earlier step.
    fn persists_for_a_minute(
        &self,
        side: Side,
        has_problem: impl Fn(ErrorsAndLatency) -> bool,
    ) -> bool {
        let quarters = (0..INTERVALS_PER_MINUTE)
            .step_by(INTERVALS_PER_QUARTER as usize)
            .map(move |start| {
                let periods = self
                    .window
                    .last(start + INTERVALS_PER_QUARTER)
                    .skip(start as usize);
                ErrorsAndLatency::sum(periods.map(|period| period.sides[side]))
            });
        let mut active_quarters = quarters.filter(|quarter| quarter.failures.requests > 0.0);
        self.has_intervals(INTERVALS_PER_MINUTE)
            && active_quarters.clone().count() >= ACTIVE_QUARTERS_MIN
            && active_quarters.all(has_problem)
    }

    fn sum_side(&self, side: Side, count: u32) -> ErrorsAndLatency {
        ErrorsAndLatency::sum(self.window.last(count).map(|period| period.sides[side]))
    }

    /// Returns whether this leader has seen `count` intervals with traffic in this step.
    fn has_intervals(&self, count: u32) -> bool {
        self.window.iter().len() >= count as usize
    }
}

impl ErrorsAndLatency {
    fn sum(parts: impl Iterator<Item = ErrorsAndLatency>) -> ErrorsAndLatency {
        parts.fold(ErrorsAndLatency::default(), |sum, values| {
            ErrorsAndLatency {
                failures: sum.failures + values.failures,
                latency: sum.latency + values.latency,
            }
        })
    }
}
