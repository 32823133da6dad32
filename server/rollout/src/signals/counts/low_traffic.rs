//! The bake of a quiet service. A proof of few failures would take hours there. So the bake passes
//! on the evidence that it can get, and the verdict says how little that is.

use crate::assessment::{Assessment, Classification, Context};
use crate::finding::NoData;
use crate::signals::count::Totals;

/// A step is quiet if the canary cannot expect so many calls in its time, and has not had them yet.
pub(crate) const FULL_ANALYSIS_REQUESTS: f64 = 2_000.0;

/// The calls that the canary needs. A release that fails 30% of its calls passes that many without
/// a failure only once in 40,000 times.
pub(crate) const REQUESTS_MIN: f64 = 30.0;

pub(super) fn is_low_traffic(context: &Context<'_>) -> bool {
    let step = context.step;
    let expected = context.clock.mean_requests * f64::from(step.intervals) * step.fraction();
    expected.max(context.requests.canary as f64) < FULL_ANALYSIS_REQUESTS
}

/// Returns why a low-traffic bake has too few requests to pass, if it does.
pub(super) fn missing_requests(context: &Context<'_>, step: &Totals) -> Option<Assessment> {
    let canary = step.canary.without_outlier();
    let control = step.control;

    too_few_requests(context, canary.requests).or_else(|| {
        (control.requests == 0.0)
            .then(|| Assessment::new(Classification::TooFewRequests, NoData::NoControlRequests))
    })
}

/// Why a bake cannot pass with so many `requests` to the canary.
pub(in crate::signals) fn too_few_requests(
    context: &Context<'_>,
    requests: f64,
) -> Option<Assessment> {
    // A release that fails each call looks like a cold one at first, so the bake needs calls after
    // the last such failure. The answer is `Inconclusive` and not `TooFewRequests`, so that it also
    // stops a plan that continues without data.
    let later_requests = context.requests_since_cold_start_failure;
    if context.cold_start_failures > 0 && (later_requests as f64) < REQUESTS_MIN {
        let finding = NoData::TooFewSinceColdStart {
            failures: context.cold_start_failures,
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
