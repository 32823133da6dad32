//! Relaxed bake requirements for low-traffic services.
//!
//! Proving a low error rate could take hours, so the bake passes on a small sample and the verdict
//! states the remaining uncertainty.

use crate::assessment::{Assessment, Classification, Context};
use crate::finding::NoData;
use crate::signals::count::Totals;

/// A step counts as low-traffic if both its expected and actual canary requests are below this.
pub(crate) const FULL_ANALYSIS_REQUESTS: f64 = 2_000.0;

/// Minimum number of canary requests. A release with a 30% error rate has only about a 1 in 40,000
/// chance of serving this many without an error.
pub(crate) const REQUESTS_MIN: f64 = 30.0;

pub(super) fn is_low_traffic(context: &Context<'_>) -> bool {
    let step = context.step;
    let expected = context.clock.mean_requests * f64::from(step.intervals) * step.fraction();
    expected.max(context.requests.canary as f64) < FULL_ANALYSIS_REQUESTS
}

/// Blocks a low-traffic bake until both releases have received enough requests.
pub(super) fn assess_sample_sizes(context: &Context<'_>, step: &Totals) -> Option<Assessment> {
    let canary = step.canary.without_outlier();
    if let Some(assessment) = assess_canary_requests(context, canary.requests) {
        return Some(assessment);
    }

    if step.control.requests == 0.0 {
        let finding = NoData::NoControlRequests;
        return Some(Assessment::new(Classification::TooFewRequests, finding));
    }
    None
}

/// Blocks a bake until the canary has received enough `requests`.
pub(in crate::signals) fn assess_canary_requests(
    context: &Context<'_>,
    requests: f64,
) -> Option<Assessment> {
    // A completely broken release's first errors are excluded as cold-start errors, so require more
    // requests after the last excluded error. Report `Inconclusive` rather than `TooFewRequests`,
    // so that `--if-no-data continue` can't skip this check.
    let later_requests = context.requests_since_cold_start_error;
    if context.cold_start_errors > 0 && (later_requests as f64) < REQUESTS_MIN {
        let finding = NoData::TooFewSinceColdStart {
            failures: context.cold_start_errors,
            requests: later_requests,
            needed: REQUESTS_MIN,
        };
        return Some(Assessment::new(Classification::Inconclusive, finding));
    }

    let finding = NoData::TooFewInBake {
        requests,
        needed: REQUESTS_MIN,
    };
    (requests < REQUESTS_MIN).then(|| Assessment::new(Classification::TooFewRequests, finding))
}
