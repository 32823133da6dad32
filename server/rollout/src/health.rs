//! Detects service-wide degradation and unhealthy controls.
//!
//! The other signals check whether the canary is worse than the control, which misses two cases:
//!
//! - The canary harms both releases equally, for example by overloading a shared database.
//!   Comparing the whole service with its baseline catches this.
//! - The control is the worse release, for example after a migration, so rolling back would cause
//!   an outage.
//!
//! `service` and `control` apply in every phase. `canary` only applies after a move down, and
//! `condition` ranks the releases to decide which way to move next.

mod baseline;
mod canary;
mod comparison;
mod condition;
mod control;
mod faults;
mod outage;
mod service;
mod successes;
mod window;

use prost::Message;
use trimtab_load::rate::Fault;
use trimtab_load::service_rates::ServiceRates;
use trimtab_load::summary::Summary;
use trimtab_load::table::Row;
use trimtab_load::threshold::Threshold;
use trimtab_load::window::Window;
use trimtab_registry::rollout::{Phase, Plan, SAFE_SHARE_MAX};
use trimtab_registry::route::WHOLE;

use self::baseline::Baseline;
pub(crate) use self::baseline::REQUESTS_MIN;
pub(crate) use self::condition::Condition;
use self::faults::{Evidence, Faults};
use self::successes::Successes;
use self::window::{ErrorsAndLatency, INTERVALS_PER_QUARTER, Period, WINDOW_INTERVALS};
use crate::assessment::Context;
use crate::interval::Interval;
use crate::outliers::ReleaseOutliers;
use crate::settings::Settings;
use crate::sides::{Side, Sides};
use crate::statistics::tally::Tally;
use crate::step::{INTERVALS_PER_MINUTE, SETTLING, Stage, interval_seconds};

/// Threshold for the service-wide error rate, relative to the baseline.
const SERVICE_ERROR_THRESHOLD: Threshold = Threshold::new(2.0, 0.01);

/// An error rate this far above the service's threshold is an outage, which can't wait a minute.
const OUTAGE_MARGIN: f64 = 0.25;

/// Compares one service with its baseline, and its control with its canary.
#[derive(Debug)]
pub(crate) struct Health {
    pub(crate) state: HealthCheckpoint,
    settings: HealthSettings,
    outliers: Sides<ReleaseOutliers>,
    /// Like `outliers.canary`, but for unsuccessful requests of any kind.
    rejecting_instances: ReleaseOutliers,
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
            outliers: Sides::from_fn(|side| ReleaseOutliers::new(side, Fault::Failure)),
            rejecting_instances: ReleaseOutliers::new(Side::Canary, Fault::Unsuccessful),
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
            outliers.record(context, traffic, failures);
            // Requests that couldn't reach one release went to the other, so they aren't
            // service-wide errors.
            let unreachable = Tally::new(1.0, 1.0) * traffic.load.unreachable as f64;
            // At 100%, no other signal compares error rates, so nothing else would move traffic off
            // an outlier that callers keep using.
            let outlier = match context.step.stage {
                Stage::FullTraffic => Tally::default(),
                _ => outliers.worst_tally(failures),
            };
            failures.all - outlier - unreachable
        });

        self.rejecting_instances.record(
            context,
            &interval.sides.canary,
            &faults.canary.unsuccessful,
        );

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

        let loads = Side::BOTH.map(|side| &interval.sides[side].load);
        let mut period = Period {
            service,
            rates: ServiceRates::new(loads, interval.unroutable_requests),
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
            if baseline.discard_outage(recent_failures, SERVICE_ERROR_THRESHOLD, context.step.stage)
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
            return context.rollout.phase == Phase::Baking && step.stage == Stage::Bake;
        }

        let is_small = step.share < SAFE_SHARE_MAX || !self.has_baseline();
        let is_early = step.index == 0 || (step.stage == Stage::BeforeBake && is_small);
        is_early && context.rollout.phase.detour().is_none()
    }
}
