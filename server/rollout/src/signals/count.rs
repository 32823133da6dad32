//! The faults of all calls, of one method, or of one trait: their evidence, and their totals in a
//! step.

use prost::Message;
use trimtab_load::rate::significantly_exceeds;
use trimtab_load::threshold::Threshold;
use trimtab_proto::v1::{Metric, MetricUnit};

use crate::assessment::{Context, metric};
use crate::sides::Sides;
use crate::statistics::sequential_test::{SequentialTest, Tolerance};
use crate::statistics::tally::{Breakdown, Tally};
use crate::step::Phase;

/// The totals of a method prove it worse if chance explains them less often than this.
const ALPHA: f64 = 0.001;

/// A method is rare if the canary has fewer calls of it than this in an average interval.
const RARE_REQUESTS: f64 = 2.0;

#[derive(Clone, PartialEq, Message)]
pub(super) struct Count {
    #[prost(message, required, tag = "1")]
    pub(super) test: SequentialTest,
    #[prost(message, required, tag = "2")]
    pub(super) step: Totals,
    /// The faults and calls of the canary that the evidence is from.
    #[prost(message, required, tag = "3")]
    pub(super) all_steps: Tally,
}

/// The calls and faults of some intervals with the same shares.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Totals {
    #[prost(message, required, tag = "1")]
    pub(super) canary: Breakdown,
    #[prost(message, required, tag = "2")]
    pub(super) control: Tally,
    /// The most faults that the threshold tolerates, and the canary's calls that they refer to.
    /// Calls from before the control's first call have no threshold, and are left out.
    #[prost(message, required, tag = "3")]
    tolerated: Tally,
}

impl Count {
    pub(super) fn start_step(&mut self) {
        self.test.start_step();
        self.step = Totals::default();
    }

    /// Adds an interval, and returns its totals. See [`SequentialTest::add`].
    pub(super) fn add(
        &mut self,
        threshold: Threshold,
        canary: Breakdown,
        control: Tally,
        requests: Sides<f64>,
    ) -> (Totals, Option<Tolerance>) {
        let tolerance = self.test.add(threshold, &canary, control, requests);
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

    /// A rare method has too few calls for its sequential test. So its totals are compared when the
    /// time of the bake is over, and again whenever the bake has lasted that time once more.
    /// That comparison is not safe for a frequent method, because one burst could decide it.
    pub(super) fn is_rare_and_worse(&self, context: &Context<'_>) -> bool {
        let clock = context.clock;
        let step = context.step;
        let is_due = step.phase == Phase::Bake
            && context.is_step_time_elapsed()
            && clock.counted % step.intervals < clock.added;
        let is_rare = self.step.canary.all.requests < RARE_REQUESTS * f64::from(clock.counted);
        is_due && is_rare && self.step.is_worse()
    }

    /// Keeps only `count` parts: in the test those that explain most of the evidence, and in the
    /// totals those with most faults.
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

    /// The highest rate of the canary that passes. `None` until both releases have had a call.
    pub(super) fn threshold(&self) -> Option<f64> {
        self.tolerated.mean()
    }

    /// The faults of the canary beyond the threshold. It is negative if there are fewer.
    pub(super) fn excess(&self) -> f64 {
        self.canary.all.total - self.threshold().unwrap_or(1.0) * self.canary.all.requests
    }

    /// Whether the canary is clearly beyond the threshold, even without its worst part.
    pub(super) fn is_significantly_above_threshold(&self) -> bool {
        let rest = self.canary.without_worst();
        self.threshold()
            .is_some_and(|rate| significantly_exceeds(rest.total, rate * rest.requests))
    }

    /// Whether one look at these totals proves the canary worse, even without its worst part.
    pub(super) fn is_worse(&self) -> bool {
        let rest = self.canary.without_worst();
        let control = self.control;
        self.threshold()
            .is_some_and(|highest| rest.mean() > Some(highest))
            && rest.to_rate().p_value_above(control.to_rate()) < ALPHA
    }

    /// Whether the canary is significantly worse than its control, and its rate's upper confidence
    /// bound is beyond the threshold.
    pub(super) fn may_exceed_threshold(&self) -> bool {
        let canary = self.canary.without_outlier();
        self.threshold()
            .is_some_and(|highest| canary.upper_bound() > highest)
            && canary.to_rate().p_value_above(self.control.to_rate()) < ALPHA
    }

    pub(super) fn metric(&self, name: &str) -> Metric {
        let rates = Sides::new(self.canary.all.mean(), self.control.mean());
        metric(name, MetricUnit::Ratio, rates, self.threshold())
    }
}
