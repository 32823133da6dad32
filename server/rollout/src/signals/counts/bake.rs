//! What the bake must prove about failures. In the other steps, a lack of evidence is enough.

use prost::Message;
use trimtab_load::rate::Fault;
use trimtab_load::threshold::Threshold;

use crate::assessment::{Assessment, Classification};
use crate::finding::{Errors, Finding, NoData};
use crate::sides::Sides;
use crate::signals::count::Totals;
use crate::statistics::sequential_test::Tolerance;
use crate::statistics::tally::Breakdown;

/// The proof allows the canary the control's rate plus a margin. The margin is half of the
/// control's rate, within these bounds. A smaller margin would take too many calls to prove.
const MARGIN_MIN: f64 = 0.005;
const MARGIN_MAX: f64 = 0.02;

#[derive(Clone, PartialEq, Message)]
pub(super) struct Bake {
    /// The canary's failures in this step. Intervals of an outage weigh less.
    #[prost(message, required, tag = "1")]
    pub(super) failures: Breakdown,
    /// The failures that the proof allows in the same calls.
    #[prost(double, tag = "2")]
    allowed: f64,
}

/// Keeps a bake waiting while the canary's overall rate is beyond its threshold, or most of its
/// requests fail. Unlike a rollback, waiting doesn't require statistical significance.
///
/// A canary that's significantly worse than its control has to prove that it's within the
/// threshold. Otherwise one that's just beyond it would pass as soon as noise carried it below.
///
/// Differences below [`MARGIN_MIN`] are tolerated. Waiting for those too held 4% of identical
/// releases at 10 requests per second.
pub(super) fn excess(fault: Fault, step: &Totals) -> Option<Assessment> {
    let canary = step.canary.without_outlier();
    let control = step.control;

    let rate = canary.mean()?;
    let is_elevated = rate > control.mean().unwrap_or(0.0) + MARGIN_MIN;
    let exceeds_threshold = is_elevated && Some(rate) > step.threshold();
    let is_mostly_failing = fault == Fault::Failure && rate >= 0.5;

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
    assessment.add(caveat);
    Some(assessment)
}

impl Bake {
    pub(super) fn start_step(&mut self) {
        self.failures = Breakdown::default();
        self.allowed = 0.0;
    }

    pub(super) fn add(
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

        // A plan may tolerate more than the default. The proof then allows as much more.
        let extra_margin = threshold.above(baseline) - (1.5 * baseline).max(baseline + MARGIN_MIN);
        let margin = (baseline / 2.0).clamp(MARGIN_MIN, MARGIN_MAX) + extra_margin.max(0.0);

        self.failures.merge(canary, weight);
        self.allowed += (baseline + margin) * canary.all.requests * weight;
    }

    /// The answer while the proof is not complete. It is complete when an upper confidence bound of
    /// the canary's failure rate is within the allowed rate.
    pub(super) fn insufficient_evidence(&self, step: &Totals) -> Option<Assessment> {
        let all = self.failures.all;
        let rest = self.failures.without_outlier();

        // Most calls must succeed, however many the control fails.
        let allowed = (self.allowed / all.requests).min(0.5);
        if rest.upper_bound() <= allowed {
            return None;
        }

        // Without any call, `allowed` is 0.5, which says nothing. The smallest margin is assumed
        // then.
        let margin = if all.requests > 0.0 {
            allowed
        } else {
            MARGIN_MIN
        };
        let requests = step.canary.all.requests;
        // By the rule of three, this many calls are needed even if none of them fails.
        let needed = 3.0 / margin.max(MARGIN_MIN);
        let rates =
            Sides::new(step.canary.all, step.control).map(|side| side.mean().unwrap_or(0.0));

        if rest.mean() > Some(allowed) {
            let finding = Errors::AboveBakeLimit {
                rates,
                limit: allowed,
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
                upper_bound: rest.upper_bound(),
                limit: allowed,
            })
        };
        Some(Assessment::new(Classification::TooFewRequests, finding))
    }
}
