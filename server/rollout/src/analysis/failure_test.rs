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

use std::collections::VecDeque;

use trimtab_proto::internal::v1::FailureTestState;

use crate::analysis::baseline::Baseline;
use crate::analysis::winsorizer::Winsorizer;
use crate::sample::{Failures, Sample};
use crate::step::MINUTE;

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

/// So many failures beyond the tolerated ones do not delay a step.
const CALM_EXCESS: f64 = 3.0;

/// Selects the kind of failures that a test judges.
pub(super) type Select = fn(&Sample) -> &Failures;

#[derive(Debug)]
pub(super) struct FailureTest {
    select: Select,
    by_count: Wealth,
    conditional: Wealth,
    canary: Winsorizer,
    control: Winsorizer,
    baseline: Baseline,
    proof: Proof,
    /// The failures of the canary, and the tolerated ones.
    last_minute: VecDeque<(f64, f64)>,
}

/// One e-process: the wealth of three bets.
#[derive(Debug, Default)]
struct Wealth([f64; 3]);

/// Sums over the current step. Intervals of an outage weigh less.
#[derive(Debug, Default)]
struct Proof {
    calls: f64,
    failed: f64,
    limit: f64,
}

/// The calls of one side in one interval, and the failures that count.
#[derive(Clone, Copy)]
struct Counted {
    calls: f64,
    failed: f64,
}

impl FailureTest {
    /// Continues from a checkpoint. A new test has the default state.
    pub(super) fn new(select: Select, state: &FailureTestState) -> Self {
        let wealth = |bets: &[f64]| Wealth(bets.try_into().unwrap_or_default());
        Self {
            select,
            by_count: wealth(&state.count_wealth),
            conditional: wealth(&state.conditional_wealth),
            canary: Winsorizer::default(),
            control: Winsorizer::default(),
            baseline: Baseline {
                calls: state.baseline_calls,
                failed: state.baseline_failed,
            },
            proof: Proof {
                calls: state.proof_calls,
                failed: state.proof_failed,
                limit: state.proof_limit,
            },
            last_minute: VecDeque::new(),
        }
    }

    pub(super) fn state(&self) -> FailureTestState {
        FailureTestState {
            count_wealth: self.by_count.0.to_vec(),
            conditional_wealth: self.conditional.0.to_vec(),
            baseline_calls: self.baseline.calls,
            baseline_failed: self.baseline.failed,
            proof_calls: self.proof.calls,
            proof_failed: self.proof.failed,
            proof_limit: self.proof.limit,
        }
    }

    pub(super) fn begin_step(&mut self) {
        for wealth in self.by_count.0.iter_mut().chain(&mut self.conditional.0) {
            *wealth += STEP_CAPITAL;
        }
        self.proof = Proof::default();
        self.last_minute.clear();
    }

    /// Adds an interval in which only the control has calls.
    pub(super) fn add_control(&mut self, control: &Sample) {
        let control = count(&mut self.control, self.select, control);
        self.baseline.add(control.calls, control.failed);
    }

    /// Adds an interval. Returns the number of failures that it tolerates.
    pub(super) fn add(&mut self, canary: &Sample, control: &Sample) -> f64 {
        let reported = (self.select)(canary).count as f64;
        let canary = count(&mut self.canary, self.select, canary);
        let control = count(&mut self.control, self.select, control);
        let weight = self.baseline.add(control.calls, control.failed);
        let mut tolerated = 0.0;
        if self.baseline.calls > 0.0 && canary.calls > 0.0 {
            let now = self.baseline.rate_now(control.calls, control.failed);
            tolerated = canary.calls * (TOLERATED_RATIO * now).max(now + TOLERATED_MARGIN);
            let payoff = |bet| (1.0 + bet * canary.failed) / (1.0 + bet * tolerated);
            self.by_count.multiply(BETS.map(payoff));
            let payoff = |ratio| likelihood_ratio(ratio, canary, control);
            self.conditional.multiply(RATIOS.map(payoff));
            self.proof.add(canary, self.baseline.rate(), weight);
            // A control that fails most calls would tolerate any canary. Such a canary cannot be
            // proven bad, but the step must not pass.
            tolerated = tolerated.min(canary.calls * (1.0 + now) / 2.0);
        }
        if self.last_minute.len() == MINUTE as usize {
            self.last_minute.pop_front();
        }
        self.last_minute.push_back((reported, tolerated));
        tolerated
    }

    /// An e-value: the canary is bad at 100.
    pub(super) fn evidence(&self) -> f64 {
        self.by_count.mean().min(self.conditional.mean())
    }

    /// Whether the last minute had hardly more failures than tolerated. Faulty instances count in
    /// full here.
    pub(super) fn is_calm(&self) -> bool {
        let failed: f64 = self.last_minute.iter().map(|(failed, _)| failed).sum();
        let tolerated: f64 = self.last_minute.iter().map(|(_, limit)| limit).sum();
        failed <= tolerated + CALM_EXCESS
    }

    /// Whether an upper confidence bound of this step's failures is within the margin.
    pub(super) fn is_proven(&self) -> bool {
        let failed = self.proof.failed;
        failed + 3.0 + 2.0 * failed.sqrt() <= self.proof.allowed()
    }

    /// Whether this step's failures are within the margin. Then more calls can complete the proof.
    pub(super) fn is_within_margin(&self) -> bool {
        self.proof.failed <= self.proof.allowed()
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
    fn allowed(&self) -> f64 {
        self.limit.min(self.calls / 2.0)
    }
}

fn count(winsorizer: &mut Winsorizer, select: Select, sample: &Sample) -> Counted {
    Counted {
        calls: sample.calls as f64,
        failed: winsorizer.count(select(sample), sample.instances) as f64,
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
