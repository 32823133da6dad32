//! Error rate requirements for the bake.
//!
//! Other steps pass unless there is evidence of a regression, but the bake must show that the error
//! rate is low.

use prost::Message;
use trimtab_load::rate::Fault;
use trimtab_load::threshold::Threshold;

use crate::assessment::{Assessment, Classification};
use crate::finding::{Errors, Finding, NoData};
use crate::sides::Sides;
use crate::signals::count::Totals;
use crate::statistics::sequential_test::Tolerance;
use crate::statistics::tally::Breakdown;

/// The canary's error rate may exceed the control's by a margin of half the control's rate, clamped
/// to these bounds. A tighter margin would take too many requests to verify.
const MARGIN_MIN: f64 = 0.005;
const MARGIN_MAX: f64 = 0.02;

/// A bake never passes at this error rate, whatever the control's.
const ERROR_RATE_MAX: f64 = 0.5;

/// The `error-rate` signal's default threshold ratio.
const DEFAULT_RATIO: f64 = 1.5;

/// The canary's actual and allowed errors, from which the bake's upper bound is checked.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Bake {
    /// The canary's errors in this step. Intervals in which the control had an outage count for
    /// less.
    #[prost(message, required, tag = "1")]
    pub(super) failures: Breakdown,
    /// Number of errors allowed among the requests in `failures`.
    #[prost(double, tag = "2")]
    allowed_errors: f64,
}

/// Keeps a bake waiting while the canary's overall fault rate exceeds the threshold, or most canary
/// requests fail. Unlike a rollback, waiting doesn't require statistical significance.
///
/// If the canary is significantly worse than the control, the upper confidence bound on its rate
/// must be within the threshold too. This keeps a borderline release from passing on a random dip.
///
/// Differences below [`MARGIN_MIN`] are tolerated. Without that tolerance, 4% of identical releases
/// were held at 10 requests per second.
pub(super) fn assess_excess(fault: Fault, step: &Totals) -> Option<Assessment> {
    let canary = step.canary.without_outlier();
    let control = step.control;

    let rate = canary.mean()?;
    let is_elevated = rate > control.mean().unwrap_or(0.0) + MARGIN_MIN;
    let exceeds_threshold = is_elevated && Some(rate) > step.threshold();
    let is_mostly_failing = fault == Fault::Failure && rate >= ERROR_RATE_MAX;

    let caveat = if is_elevated && step.may_exceed_threshold() {
        Finding::NotProvenWithinThreshold
    } else if exceeds_threshold || is_mostly_failing {
        Finding::NotSignificant
    } else {
        return None;
    };

    let counts = Sides::new(canary, control);
    let mut assessment = Assessment::new(
        Classification::Inconclusive,
        Errors::Elevated { fault, counts },
    );
    assessment.add_finding(caveat);
    Some(assessment)
}

impl Bake {
    pub(super) fn start_step(&mut self) {
        self.failures = Breakdown::default();
        self.allowed_errors = 0.0;
    }

    pub(super) fn record(
        &mut self,
        canary: &Breakdown,
        tolerance: Option<Tolerance>,
        threshold: Threshold,
    ) {
        let Some(Tolerance {
            baseline, weight, ..
        }) = tolerance
        else {
            return;
        };

        // If the plan's threshold is looser than the default, widen the margin by the same amount.
        let extra_margin =
            threshold.above(baseline) - (DEFAULT_RATIO * baseline).max(baseline + MARGIN_MIN);
        let margin = (baseline / 2.0).clamp(MARGIN_MIN, MARGIN_MAX) + extra_margin.max(0.0);

        self.failures.merge(canary, weight);
        self.allowed_errors += (baseline + margin) * canary.all.requests * weight;
    }

    /// Blocks the bake until the upper confidence bound on the canary's error rate is within the
    /// allowed rate.
    pub(super) fn assess_upper_bound(&self, step: &Totals) -> Option<Assessment> {
        let all = self.failures.all;
        let without_outlier = self.failures.without_outlier();

        // Most requests must succeed, no matter how badly the control is doing.
        let allowed_rate = (self.allowed_errors / all.requests).min(ERROR_RATE_MAX);
        if without_outlier.upper_bound() <= allowed_rate {
            return None;
        }

        // With no requests, `allowed_rate` is meaningless, so use the lowest rate a bake allows.
        let rate_to_prove = if all.requests > 0.0 {
            allowed_rate
        } else {
            MARGIN_MIN
        };
        let requests = step.canary.all.requests;
        // By the rule of three, this many requests are needed even if none fail.
        let needed = 3.0 / rate_to_prove.max(MARGIN_MIN);
        let rates =
            Sides::new(step.canary.all, step.control).map(|side| side.mean().unwrap_or(0.0));

        if without_outlier.mean() > Some(allowed_rate) {
            let finding = Errors::AboveBakeLimit {
                rates,
                limit: allowed_rate,
            };
            return Some(Assessment::new(Classification::Inconclusive, finding));
        }

        let finding = if requests < needed {
            Finding::NoData(NoData::TooFewInBake { requests, needed })
        } else if all.requests == 0.0 {
            Finding::NoData(NoData::NoControlRequests)
        } else {
            Finding::Errors(Errors::NotProvenLow {
                rates,
                upper_bound: without_outlier.upper_bound(),
                limit: allowed_rate,
            })
        };
        Some(Assessment::new(Classification::TooFewRequests, finding))
    }
}
