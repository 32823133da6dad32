//! A sequential test for whether the canary has a higher fault rate than the control.
//!
//! The test works by betting (Waudby-Smith and Ramdas, 2020). It starts with some *capital*, and
//! bets in each interval that the canary exceeds the threshold. The resulting *wealth* measures the
//! evidence. If the canary is within the threshold, the wealth isn't expected to grow. By Ville's
//! inequality, the probability of ever reaching 100 times the initial capital is then at most 1%,
//! no matter how often the result is checked.
//!
//! Two such betting processes (e-processes) run side by side, and the lower wealth is used:
//!
//! - The *count test* compares the canary's faults with the number allowed by the control's recent
//!   rate. Its payoff is linear, which makes it robust to bursts within an interval.
//! - The *conditional test* checks the canary's share of each interval's faults. It needs no rate
//!   estimate, which makes it robust to outages that affect both releases.
//!
//! A single instance or user must not fail a release. For each segment (instance or bucket set)
//! that has had a fault, the test is repeated with that segment left out. Each of these
//! leave-one-out tests must show some evidence too.

use std::collections::BTreeMap;

use prost::Message;
use trimtab_load::threshold::Threshold;

use crate::sides::Sides;
use crate::statistics::control_rate::ControlRate;
use crate::statistics::tally::{Breakdown, SEGMENTS_MAX, Segment, Tally};
use crate::step::SETTLING;

/// Number of bets in each e-process. Each bet targets a regression of a different size.
const BET_COUNT: usize = 3;

/// Stakes for the count test, optimal for 2, 5 and 17 times the tolerated fault count.
const STAKES: [f64; BET_COUNT] = [1.0, 4.0, 16.0];

/// Alternative hypotheses for the conditional test, as multiples of the threshold ratio. At the
/// default ratio of 1.5, they stand for 3, 8 and 25 times the control's fault rate.
const ALTERNATIVES: [f64; BET_COUNT] = [3.0 / 1.5, 8.0 / 1.5, 25.0 / 1.5];

/// Maximum growth in wealth per interval, so that a single burst of faults can't decide the test.
const PAYOFF_MAX: f64 = 5.0;

/// Cap on a bet's wealth, which keeps it finite and able to decrease again.
const WEALTH_MAX: f64 = 1e12;

/// A leave-one-out test's evidence is multiplied by this factor, so less evidence is needed. The
/// overall test already establishes significance. Leave-one-out tests only have to show that one
/// segment isn't the sole cause.
const LEAVE_ONE_OUT_FACTOR: f64 = 20.0;

/// Capital added to each bet per step and per interval. Bets lose wealth while the canary is
/// healthy, so they need new capital to detect a late regression. A one-hour rollout with five
/// steps receives a total capital of 1.
const STEP_CAPITAL: f64 = 0.1;
const INTERVAL_CAPITAL: f64 = 1.0 / 1_440.0;

#[derive(Clone, PartialEq, Message)]
pub(crate) struct SequentialTest {
    #[prost(message, required, tag = "1")]
    control: ControlRate,
    /// The test over all canary traffic.
    #[prost(message, required, tag = "2")]
    overall: Wealth,
    /// A leave-one-out test for each segment that has had a fault.
    #[prost(btree_map = "uint64, message", tag = "3")]
    leave_one_out: BTreeMap<Segment, Wealth>,
}

/// Per-bet wealth for both e-processes.
#[derive(Clone, PartialEq, Message)]
struct Wealth {
    #[prost(double, repeated, tag = "1")]
    by_count: Vec<f64>,
    #[prost(double, repeated, tag = "2")]
    conditional: Vec<f64>,
    /// Consecutive intervals in which the excluded segment had all the canary's traffic, leaving
    /// nothing to bet on.
    #[prost(uint32, tag = "3")]
    idle_intervals: u32,
}

/// The fault rate allowed for the canary in one interval, derived from the control.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tolerance {
    /// The control's recent fault rate.
    pub(crate) baseline: f64,
    /// The highest canary rate that is within the threshold.
    pub(crate) rate: f64,
    /// The interval's weight, which is below 1 during a control outage.
    pub(crate) weight: f64,
}

impl SequentialTest {
    /// Adds a new step's capital, keeping the existing evidence.
    pub(crate) fn start_step(&mut self) {
        for wealth in self.leave_one_out.values_mut().chain([&mut self.overall]) {
            for balances in [&mut wealth.by_count, &mut wealth.conditional] {
                balances.resize(BET_COUNT, 0.0);
                for balance in balances {
                    *balance += STEP_CAPITAL;
                }
            }
        }
    }

    /// Records an interval. Returns `None` until the control has received traffic.
    ///
    /// `split` is the ratio in which identical releases would share the faults, given as request
    /// counts. If it's `None`, the interval updates the control's rate but adds no evidence.
    pub(crate) fn record(
        &mut self,
        threshold: Threshold,
        canary: &Breakdown,
        control: Tally,
        split: Option<Sides<f64>>,
    ) -> Option<Tolerance> {
        let weight = self.control.record(control);
        self.control.discard_outage(control);
        let control_rate = self.control.rate_during(control)?;
        let tolerated_rate = threshold.above(control_rate);

        // A control fault counts in the canary's favor even if the canary served no requests.
        let is_informative = canary.all.requests > 0.0 || control.total > 0.0;
        if is_informative
            && let Some(split) = split
            && split.canary > 0.0
        {
            self.update_tests(threshold.ratio, tolerated_rate, canary, control, split);
        }

        Some(Tolerance {
            baseline: self.control.baseline()?,
            // If the control fails most requests, the threshold can exceed 100% and any canary
            // would pass. Cap it halfway between the control's rate and 100%.
            rate: tolerated_rate.min(control_rate.midpoint(1.0)),
            weight,
        })
    }

    /// Updates the overall test and every leave-one-out test for one interval.
    fn update_tests(
        &mut self,
        threshold_ratio: f64,
        tolerated_rate: f64,
        canary: &Breakdown,
        control: Tally,
        split: Sides<f64>,
    ) {
        // Create a segment's leave-one-out test when the segment has its first fault. The overall
        // test contains no faults from that segment yet, so the new test can start as a copy.
        for (segment, faults) in &canary.segments {
            if faults.total > 0.0 && !self.leave_one_out.contains_key(segment) {
                self.leave_one_out.insert(*segment, self.overall.clone());
            }
        }

        let update = |wealth: &mut Wealth, rest: Tally| {
            let excluded_requests = canary.all.requests - rest.requests;
            let sides = Sides::new(
                Tally::new(rest.total, split.canary - excluded_requests),
                Tally::new(control.total, split.control),
            );
            wealth.settle_bets(tolerated_rate * rest.requests, threshold_ratio, sides);
        };

        update(&mut self.overall, canary.all);
        for (segment, wealth) in &mut self.leave_one_out {
            let rest = canary.without(*segment);
            if rest.requests > 0.0 {
                wealth.idle_intervals = 0;
            } else if canary.all.requests > 0.0 {
                // This segment had all the canary's traffic, so there is nothing to bet on.
                wealth.idle_intervals = wealth.idle_intervals.saturating_add(1);
                continue;
            }
            update(wealth, rest);
        }

        self.keep_worst(SEGMENTS_MAX);
    }

    /// Returns the e-value for the canary exceeding the threshold, even without its worst segment.
    ///
    /// A segment that has had all traffic for several minutes represents the whole release, so it
    /// isn't excluded.
    pub(crate) fn evidence(&self) -> f64 {
        self.leave_one_out
            .values()
            .filter(|wealth| wealth.idle_intervals <= SETTLING)
            .map(|wealth| LEAVE_ONE_OUT_FACTOR * wealth.evidence())
            .fold(self.overall.evidence(), f64::min)
    }

    /// Keeps only the `count` segments that contribute the most evidence.
    pub(crate) fn keep_worst(&mut self, count: usize) {
        if self.leave_one_out.len() > count {
            let mut ranked: Vec<_> = std::mem::take(&mut self.leave_one_out)
                .into_iter()
                .collect();
            // The less evidence remains without a segment, the more that segment contributes.
            ranked.sort_by(|(_, a), (_, b)| a.evidence().total_cmp(&b.evidence()));
            self.leave_one_out.extend(ranked.into_iter().take(count));
        }
    }
}

impl Wealth {
    /// Multiplies each bet's wealth by its payoff for one interval.
    fn settle_bets(&mut self, tolerated_faults: f64, threshold_ratio: f64, faults: Sides<Tally>) {
        let Sides { canary, control } = faults;
        let count_payoffs =
            STAKES.map(|stake| (1.0 + stake * canary.total) / (1.0 + stake * tolerated_faults));

        // Compute each alternative's likelihood relative to `threshold_ratio`, conditional on the
        // total fault count.
        let conditional_payoffs = ALTERNATIVES.map(|multiple| {
            let expected = |ratio| ratio * canary.requests + control.requests;
            let scale = expected(threshold_ratio) / expected(multiple * threshold_ratio);
            (canary.total * multiple.ln() + (canary.total + control.total) * scale.ln()).exp()
        });

        let count_bets = self.by_count.iter_mut().zip(count_payoffs);
        let conditional_bets = self.conditional.iter_mut().zip(conditional_payoffs);
        for (balance, payoff) in count_bets.chain(conditional_bets) {
            *balance = ((*balance + INTERVAL_CAPITAL) * payoff.min(PAYOFF_MAX)).min(WEALTH_MAX);
        }
    }

    fn evidence(&self) -> f64 {
        let sum = |balances: &[f64]| balances.iter().sum::<f64>();
        sum(&self.by_count).min(sum(&self.conditional)) / BET_COUNT as f64
    }
}

#[cfg(test)]
mod tests;
