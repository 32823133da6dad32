//! Tracks the statistical evidence and step totals for one fault rate. The rate may cover all
//! requests, one method, one caller or one response feature.

use prost::Message;
use trimtab_load::rate::significantly_exceeds;
use trimtab_load::threshold::Threshold;
use trimtab_proto::v1::{Metric, MetricUnit};

use crate::assessment::{Context, metric};
use crate::sides::Sides;
use crate::statistics::sequential_test::{SequentialTest, Tolerance};
use crate::statistics::tally::{Breakdown, Tally};
use crate::step::Stage;

/// Significance level for one-off comparisons of totals.
const ALPHA: f64 = 0.001;

/// A method counts as rare if the canary averages fewer than this many requests to it per interval.
const RARE_REQUESTS_PER_INTERVAL: f64 = 2.0;

/// The evidence that one of the canary's fault rates is too high.
#[derive(Clone, PartialEq, Message)]
pub(super) struct FaultTracker {
    #[prost(message, required, tag = "1")]
    pub(super) test: SequentialTest,
    #[prost(message, required, tag = "2")]
    pub(super) step: Totals,
    /// The canary's faults across all steps, which is the period that the sequential test covers.
    #[prost(message, required, tag = "3")]
    pub(super) all_steps: Tally,
}

/// Request and fault totals over intervals that had the same weights.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Totals {
    #[prost(message, required, tag = "1")]
    pub(super) canary: Breakdown,
    #[prost(message, required, tag = "2")]
    pub(super) control: Tally,
    /// The number of canary faults that the threshold allows. The threshold is derived from the
    /// control, so intervals before the control's first request are excluded.
    #[prost(message, required, tag = "3")]
    tolerated: Tally,
}

impl FaultTracker {
    pub(super) fn start_step(&mut self) {
        self.test.start_step();
        self.step = Totals::default();
    }

    /// Records an interval and returns its totals. See [`SequentialTest::record`].
    pub(super) fn record(
        &mut self,
        threshold: Threshold,
        canary: Breakdown,
        control: Tally,
        split: Option<Sides<f64>>,
    ) -> (Totals, Option<Tolerance>) {
        let tolerance = self.test.record(threshold, &canary, control, split);
        let tolerated =
            tolerance.map(|tolerance| Tally::new(tolerance.rate, 1.0) * canary.all.requests);
        let totals = Totals {
            tolerated: tolerated.unwrap_or_default(),
            canary,
            control,
        };

        self.step.merge(&totals);
        self.all_steps += totals.canary.all;
        (totals, tolerance)
    }

    /// Returns whether this is a rare method whose step totals show a regression.
    ///
    /// Rare methods have too little traffic for the sequential test. Instead, their totals are
    /// compared each time a full bake duration elapses. Busy methods aren't checked this way,
    /// because a single burst of errors could decide the result.
    pub(super) fn is_rare_and_worse(&self, context: &Context<'_>) -> bool {
        let clock = context.clock;
        let step = context.step;
        // The timer can advance by several intervals at once, skipping over an exact multiple.
        let is_due = step.stage == Stage::Bake
            && context.is_step_time_elapsed()
            && clock.counted_intervals % step.intervals < clock.added_intervals;
        let is_rare = self.step.canary.all.requests
            < RARE_REQUESTS_PER_INTERVAL * f64::from(clock.counted_intervals);
        is_due && is_rare && self.step.is_worse()
    }

    /// Discards all but the `count` worst segments, from both the test and the totals.
    pub(super) fn keep_worst(&mut self, count: usize) {
        self.test.keep_worst(count);
        self.step.canary.keep_largest_totals(count);
    }
}

impl Totals {
    pub(super) fn merge(&mut self, other: &Totals) {
        let Totals {
            canary,
            control,
            tolerated,
        } = other;

        self.canary.merge(canary, 1.0);
        self.control += *control;
        self.tolerated += *tolerated;
    }

    /// Returns the highest passing rate, or `None` until both releases have received traffic.
    pub(super) fn threshold(&self) -> Option<f64> {
        self.tolerated.mean()
    }

    /// Returns the canary's fault count minus the number allowed, which may be negative.
    pub(super) fn excess(&self) -> f64 {
        self.canary.all.total - self.threshold().unwrap_or(1.0) * self.canary.all.requests
    }

    /// Returns whether the canary significantly exceeds the threshold, even without its worst
    /// segment.
    pub(super) fn is_significantly_above_threshold(&self) -> bool {
        let canary = self.canary.without_worst();
        self.threshold()
            .is_some_and(|rate| significantly_exceeds(canary.total, rate * canary.requests))
    }

    /// Returns whether a one-off test shows that the canary is worse, even without its worst
    /// segment.
    pub(super) fn is_worse(&self) -> bool {
        self.is_worse_at(ALPHA)
    }

    /// Like [`Self::is_worse`], at the significance level `alpha`.
    pub(super) fn is_worse_at(&self, alpha: f64) -> bool {
        let canary = self.canary.without_worst();
        self.threshold()
            .is_some_and(|threshold| canary.mean() > Some(threshold))
            && canary.p_value_above(self.control) < alpha
    }

    /// Returns whether the canary is significantly worse than the control and could be above the
    /// threshold, judging by the upper confidence bound on its rate.
    pub(super) fn may_exceed_threshold(&self) -> bool {
        let canary = self.canary.without_outlier();
        self.threshold()
            .is_some_and(|threshold| canary.upper_bound() > threshold)
            && canary.p_value_above(self.control) < ALPHA
    }

    pub(super) fn metric(&self, name: &str) -> Metric {
        let rates = Sides::new(self.canary.all.mean(), self.control.mean());
        metric(name, MetricUnit::Ratio, rates, self.threshold())
    }
}
