//! A sequential test of whether a canary has more faults than its control.
//!
//! It has two e-processes (testing by betting; Waudby-Smith and Ramdas, 2020). The wealth of each
//! does not grow on average while the canary is within its threshold. By Ville's inequality, it
//! then reaches 100 times its capital with a probability of at most 1 %, however often it is looked
//! at. The evidence is the smaller of the two:
//!
//! - The count test compares the canary's faults with the number that the control's recent rate
//!   tolerates. Its payoff is linear, so bursts within an interval do not mislead it.
//! - The conditional test asks whether the canary has too large a part of this interval's faults.
//!   It needs no rate, so an outage of both releases does not mislead it.
//!
//! One instance or one user is not the release. So the test also runs without each part that has
//! had a fault, and each of these tests must have some evidence too.

use std::collections::BTreeMap;

use prost::Message;
use trimtab_load::threshold::Threshold;

use crate::sides::Sides;
use crate::statistics::control_rate::ControlRate;
use crate::statistics::tally::{Breakdown, SEGMENTS_MAX, Segment, Tally};
use crate::step::SETTLING;

/// The bets of the count test. They are best for 2, 5 and 17 times the tolerated faults.
const BETS: [f64; 3] = [1.0, 4.0, 16.0];

/// The alternatives of the conditional test, as multiples of the threshold's ratio.
const ALTERNATIVES: [f64; 3] = [2.0, 16.0 / 3.0, 50.0 / 3.0];

/// The largest factor by which one interval can multiply the wealth. The limit keeps one burst of
/// faults from deciding.
const FACTOR_MAX: f64 = 5.0;

/// The largest wealth of a bet. The limit keeps the wealth finite, so that it can fall again.
const WEALTH_MAX: f64 = 1e12;

/// Without one part, a twentieth of the evidence is enough. The whole canary has already excluded
/// chance, and this only has to show that the part is not the sole cause.
const REST_FACTOR: f64 = 20.0;

/// The capital that each step and each interval add, so that a late fault is found. Five steps and
/// an hour add up to 1.
const STEP_CAPITAL: f64 = 0.1;
const INTERVAL_CAPITAL: f64 = 1.0 / 1_440.0;

#[derive(Clone, PartialEq, Message)]
pub(crate) struct SequentialTest {
    #[prost(message, required, tag = "1")]
    control: ControlRate,
    /// The test of all calls of the canary.
    #[prost(message, required, tag = "2")]
    overall: Wealth,
    /// For each part that has had a fault, the test of the canary's calls without that part.
    #[prost(btree_map = "uint64, message", tag = "3")]
    without: BTreeMap<Segment, Wealth>,
}

/// The wealth of each bet of both e-processes.
#[derive(Clone, PartialEq, Message)]
struct Wealth {
    #[prost(double, repeated, tag = "1")]
    by_count: Vec<f64>,
    #[prost(double, repeated, tag = "2")]
    conditional: Vec<f64>,
    /// The number of intervals in a row in which the part that is left out had all calls of the
    /// canary, so that this test had nothing to bet on.
    #[prost(uint32, tag = "3")]
    idle: u32,
}

/// What the control's calls of one interval mean for the canary.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tolerance {
    /// The control's recent rate of faults.
    pub(crate) baseline: f64,
    /// The highest rate of the canary that is within the threshold in this interval.
    pub(crate) rate: f64,
    /// Below 1 during an outage of the control.
    pub(crate) weight: f64,
}

impl SequentialTest {
    /// Adds the capital of a step. The evidence is kept.
    pub(crate) fn start_step(&mut self) {
        for wealth in self.without.values_mut().chain([&mut self.overall]) {
            for bets in [&mut wealth.by_count, &mut wealth.conditional] {
                bets.resize(BETS.len(), 0.0);
                for bet in bets {
                    *bet += STEP_CAPITAL;
                }
            }
        }
    }

    /// Adds an interval. Returns `None` until the control has had a call.
    ///
    /// `requests` are all calls to each release, also those of other methods. They give each release's
    /// expected part of the faults, even if only one release had a call of a rare method. If they
    /// are 0, the interval is no evidence.
    pub(crate) fn add(
        &mut self,
        threshold: Threshold,
        canary: &Breakdown,
        control: Tally,
        requests: Sides<f64>,
    ) -> Option<Tolerance> {
        let weight = self.control.add(control);
        self.control.discard_outage(control);
        let control_rate = self.control.during(control)?;
        let rate = threshold.above(control_rate);

        if canary.all.requests + control.total > 0.0 && requests.canary > 0.0 {
            self.bet(threshold.ratio, rate, canary, control, requests);
        }

        Some(Tolerance {
            baseline: self.control.baseline()?,
            // If the control fails most calls, the threshold can exceed 100%, and even a canary
            // that fails all calls would be within it. So the tolerated rate is at most halfway
            // between the control's rate and 100%.
            rate: rate.min(control_rate.midpoint(1.0)),
            weight,
        })
    }

    /// Bets on one interval: with all calls of the canary, and without each of its parts.
    fn bet(
        &mut self,
        ratio: f64,
        tolerated_rate: f64,
        canary: &Breakdown,
        control: Tally,
        requests: Sides<f64>,
    ) {
        // A part gets a test with its first fault. That test starts with the wealth of the whole
        // canary, because the part has contributed no fault to that wealth.
        for (segment, _) in canary
            .segments
            .iter()
            .filter(|(_, segment)| segment.total > 0.0)
        {
            let overall = &self.overall;
            self.without
                .entry(*segment)
                .or_insert_with(|| overall.clone());
        }

        let bet = |wealth: &mut Wealth, rest: Tally| {
            let remaining_requests = requests.canary - (canary.all.requests - rest.requests);
            let sides = Sides::new(
                Tally::new(rest.total, remaining_requests),
                Tally::new(control.total, requests.control),
            );
            wealth.bet(tolerated_rate * rest.requests, ratio, sides);
        };

        bet(&mut self.overall, canary.all);
        for (segment, wealth) in &mut self.without {
            let rest = canary.without(*segment);
            if rest.requests > 0.0 {
                wealth.idle = 0;
            } else if canary.all.requests > 0.0 {
                // The part had all calls of the canary, so nothing is left to bet on.
                wealth.idle = wealth.idle.saturating_add(1);
                continue;
            }
            bet(wealth, rest);
        }

        self.keep_worst(SEGMENTS_MAX);
    }

    /// An e-value: the evidence that the canary is beyond the threshold, even without its worst
    /// part. A part that has had all calls for some minutes is the release, and is not left out.
    pub(crate) fn evidence(&self) -> f64 {
        let rests = self.without.values().filter(|rest| rest.idle <= SETTLING);
        rests
            .map(|rest| REST_FACTOR * rest.evidence())
            .fold(self.overall.evidence(), f64::min)
    }

    /// Forgets all parts but those that explain most of the evidence.
    pub(crate) fn keep_worst(&mut self, count: usize) {
        if self.without.len() > count {
            let mut ranked: Vec<_> = std::mem::take(&mut self.without).into_iter().collect();
            // The less evidence is left without a part, the more that part explains.
            ranked.sort_by(|(_, a), (_, b)| a.evidence().total_cmp(&b.evidence()));
            self.without.extend(ranked.into_iter().take(count));
        }
    }
}

impl Wealth {
    /// Multiplies the wealth of each bet by its payoff in one interval. `tolerated` is the number
    /// of faults that the canary may have in the interval.
    fn bet(&mut self, tolerated: f64, ratio: f64, Sides { canary, control }: Sides<Tally>) {
        let by_count = BETS.map(|bet| (1.0 + bet * canary.total) / (1.0 + bet * tolerated));
        // The likelihood of each alternative against `ratio`, given the faults of both releases.
        let conditional = ALTERNATIVES.map(|times| {
            let expected = |ratio| ratio * canary.requests + control.requests;
            let scale = expected(ratio) / expected(times * ratio);
            (canary.total * times.ln() + (canary.total + control.total) * scale.ln()).exp()
        });

        let by_count = self.by_count.iter_mut().zip(by_count);
        for (wealth, factor) in by_count.chain(self.conditional.iter_mut().zip(conditional)) {
            *wealth = ((*wealth + INTERVAL_CAPITAL) * factor.min(FACTOR_MAX)).min(WEALTH_MAX);
        }
    }

    fn evidence(&self) -> f64 {
        let sum = |bets: &[f64]| bets.iter().sum::<f64>();
        sum(&self.by_count).min(sum(&self.conditional)) / BETS.len() as f64
    }
}

#[cfg(test)]
mod tests;
