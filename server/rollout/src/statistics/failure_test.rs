//! A sequential test of whether a canary fails more calls than its control.
//!
//! It has two e-processes (testing by betting; Waudby-Smith and Ramdas, 2020). The wealth of each
//! does not grow on average while the canary is no worse than tolerated. By Ville's inequality, it
//! then reaches 100 with a probability of at most 1 %, however often it is looked at. The evidence
//! is the smaller of the two:
//!
//! - The count test compares the canary's failures with the number that the control's recent rate
//!   tolerates. Its payoff is linear, so bursts within an interval do not mislead it.
//! - The conditional test asks whether the canary has too large a part of this interval's failures.
//!   It needs no rate, so an outage of both releases does not mislead it.

use prost::Message;

use crate::statistics::baseline::Baseline;
use crate::statistics::winsorizer::{Faults, Winsorizer};

/// The bets of the count test. They are best for 2, 5 and 17 times the tolerated failures.
const BETS: [f64; 3] = [1.0, 4.0, 16.0];

/// The alternatives of the conditional test: the canary fails so many times as often.
const RATIOS: [f64; 3] = [3.0, 8.0, 25.0];

/// The largest factor of one interval. So one burst cannot decide.
const FACTOR_MAX: f64 = 5.0;
const WEALTH_MAX: f64 = 1e12;

/// The wealth that each step and each interval add, so that a late fault is found. Five steps and
/// an hour add up to 1.
const STEP_CAPITAL: f64 = 0.1;
const INTERVAL_CAPITAL: f64 = 1.0 / 1_440.0;

/// The tolerated failure rate is 1.5 times that of the control, or 0.1 points more if that is
/// larger.
const TOLERATED_RATIO: f64 = 1.5;
const TOLERATED_MARGIN: f64 = 0.001;

/// The margin of the proof is half of the control's rate, within these bounds.
const PROOF_MARGIN_MIN: f64 = 0.005;
const PROOF_MARGIN_MAX: f64 = 0.02;

/// The test for one kind of fault.
#[derive(Debug, Default)]
pub struct FailureTest {
    pub(crate) state: TestState,
    canary: Winsorizer,
    control: Winsorizer,
}

/// The part of a test that a new leader gets.
#[derive(Clone, Message)]
pub(crate) struct TestState {
    #[prost(message, required, tag = "1")]
    by_count: Wealth,
    #[prost(message, required, tag = "2")]
    conditional: Wealth,
    #[prost(message, required, tag = "3")]
    baseline: Baseline,
    #[prost(message, required, tag = "4")]
    pub(crate) proof: Proof,
}

/// One e-process: the wealth of three bets.
#[derive(Clone, Message)]
struct Wealth(#[prost(double, repeated, tag = "1")] Vec<f64>);

/// Sums over the current step: the calls to the canary, the failures that count, and the most
/// failures that are within the margin. Intervals of an outage weigh less.
#[derive(Clone, Message)]
pub(crate) struct Proof {
    #[prost(double, tag = "1")]
    pub(crate) calls: f64,
    #[prost(double, tag = "2")]
    pub(crate) failed: f64,
    #[prost(double, tag = "3")]
    limit: f64,
}

/// The calls of one side in one interval, and the failures that count.
#[derive(Clone, Copy)]
struct Counted {
    calls: f64,
    failed: f64,
}

impl FailureTest {
    /// Starts the proof of a step. The evidence is kept.
    pub fn begin_step(&mut self) {
        for wealth in [&mut self.state.by_count, &mut self.state.conditional] {
            wealth.0.resize(BETS.len(), 0.0);
            wealth.0.iter_mut().for_each(|bet| *bet += STEP_CAPITAL);
        }
        self.state.proof = Proof::default();
    }

    /// Adds an interval. Returns the failures of the canary that count, and those that it
    /// tolerates.
    pub fn add(&mut self, canary: &Faults, control: &Faults) -> (f64, f64) {
        let canary = count(&mut self.canary, canary);
        let control = count(&mut self.control, control);
        let state = &mut self.state;
        let weight = state.baseline.add(control.calls, control.failed);
        if state.baseline.forget_outage(control.calls, control.failed) {
            state.proof = Proof::default();
        }
        if state.baseline.calls == 0.0 || canary.calls == 0.0 {
            return (canary.failed, 0.0);
        }
        let now = state.baseline.rate_now(control.calls, control.failed);
        let tolerated = canary.calls * (TOLERATED_RATIO * now).max(now + TOLERATED_MARGIN);
        let payoff = |bet| (1.0 + bet * canary.failed) / (1.0 + bet * tolerated);
        state.by_count.multiply(BETS.map(payoff));
        let payoff = |ratio| likelihood_ratio(ratio, canary, control);
        state.conditional.multiply(RATIOS.map(payoff));
        state.proof.add(canary, state.baseline.rate(), weight);
        // A control that fails most calls would tolerate any canary. Such a canary cannot be
        // proven bad, but the step must not pass.
        (
            canary.failed,
            tolerated.min(canary.calls * (1.0 + now) / 2.0),
        )
    }

    /// An e-value: the evidence that the canary fails more calls than tolerated.
    pub fn evidence(&self) -> f64 {
        self.state
            .by_count
            .mean()
            .min(self.state.conditional.mean())
    }
}

impl Wealth {
    fn multiply(&mut self, factors: [f64; 3]) {
        for (wealth, factor) in self.0.iter_mut().zip(factors) {
            *wealth = ((*wealth + INTERVAL_CAPITAL) * factor.min(FACTOR_MAX)).min(WEALTH_MAX);
        }
    }

    fn mean(&self) -> f64 {
        self.0.iter().sum::<f64>() / 3.0
    }
}

impl Proof {
    fn add(&mut self, canary: Counted, usual_rate: f64, weight: f64) {
        let margin = (TOLERATED_RATIO - 1.0) * usual_rate;
        let margin = margin.clamp(PROOF_MARGIN_MIN, PROOF_MARGIN_MAX);
        self.calls += canary.calls * weight;
        self.failed += canary.failed * weight;
        self.limit += canary.calls * (usual_rate + margin) * weight;
    }

    /// Most calls must succeed, however many the control fails.
    pub(crate) fn allowed(&self) -> f64 {
        self.limit.min(self.calls / 2.0)
    }

    /// An upper confidence bound of the failures. The proof is complete when it is allowed.
    pub(crate) fn bound(&self) -> f64 {
        self.failed + 3.0 + 2.0 * self.failed.sqrt()
    }
}

fn count(winsorizer: &mut Winsorizer, faults: &Faults) -> Counted {
    Counted {
        calls: faults.rate.calls as f64,
        failed: winsorizer.count(faults) as f64,
    }
}

/// The likelihood of `ratio` against the tolerated ratio, given the sum of both sides' failures.
fn likelihood_ratio(ratio: f64, canary: Counted, control: Counted) -> f64 {
    let scale =
        (TOLERATED_RATIO * canary.calls + control.calls) / (ratio * canary.calls + control.calls);
    let exponent = canary.failed * (ratio / TOLERATED_RATIO).ln()
        + (canary.failed + control.failed) * scale.ln();
    exponent.min(FACTOR_MAX.ln()).exp()
}
