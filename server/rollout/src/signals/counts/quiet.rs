//! The bake of a quiet service. A proof of few failures would take hours there. So the bake passes
//! on the evidence that it can get, and the verdict says how little that is.

use trimtab_registry::plural::counted;

use crate::assessment::{Assessment, Classification, Context};
use crate::signals::count::Totals;
use crate::statistics::tally::Tally;

/// A step is quiet if the canary cannot expect so many calls in its time, and has not had them yet.
pub(crate) const QUIET_CALLS: f64 = 2_000.0;

/// The calls that the canary needs. A release that fails 30% of its calls passes that many without
/// a failure only once in 40,000 times.
pub(crate) const CALLS_MIN: f64 = 30.0;

pub(super) fn is_quiet(context: &Context<'_>) -> bool {
    let step = context.step;
    let expected = context.clock.mean_calls * f64::from(step.intervals) * step.part();
    expected.max(context.calls.canary as f64) < QUIET_CALLS
}

/// Returns why a low-traffic bake has too few requests to pass, if it does.
pub(super) fn missing_calls(context: &Context<'_>, step: &Totals) -> Option<Assessment> {
    let canary = step.canary.without_outlier();
    let control = step.control;
    let name = context.name();

    too_few_calls(context, canary.calls).or_else(|| {
        let controls = context.canary.control_names();
        let message = format!("{controls} had no call to compare {name} with");
        (control.calls == 0.0).then(|| Assessment::new(Classification::TooFewCalls, message))
    })
}

/// Why a bake cannot pass with so many `calls` to the canary.
pub(in crate::signals) fn too_few_calls(context: &Context<'_>, calls: f64) -> Option<Assessment> {
    let name = context.name();

    // A release that fails each call looks like a cold one at first, so the bake needs calls after
    // the last such failure. The answer is `Inconclusive` and not `TooFewCalls`, so that it also
    // stops a plan that continues without data.
    let later_calls = context.calls_after_cold_failure;
    if context.cold_failures > 0 && (later_calls as f64) < CALLS_MIN {
        let message = format!(
            "new instances of {name} have failed {}. The bake needs {CALLS_MIN} calls after the last of these, and has {later_calls}",
            counted(context.cold_failures, "call")
        );
        return Some(Assessment::new(Classification::Inconclusive, message));
    }

    let had = counted(calls.round(), "call");
    let message = format!("{name} had {had}, and the bake needs at least {CALLS_MIN}");
    (calls < CALLS_MIN).then(|| Assessment::new(Classification::TooFewCalls, message))
}

/// Says how high the true failure rate may be, given these calls.
pub(super) fn describe_bound(failures: Tally) -> String {
    let percent = 100.0 * failures.upper_bound().min(1.0);
    let decimals = usize::from(percent < 5.0);
    format!(
        "{:.0} of {:.0} calls failed, so the true rate may be up to {percent:.decimals$}%",
        failures.total, failures.calls
    )
}
