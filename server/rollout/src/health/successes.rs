//! Detects when successful responses are replaced by client errors or redirects.
//!
//! Most client errors are caused by end users, so they only count against the service while
//! successful traffic is clearly below its normal level.

use prost::Message;
use trimtab_load::rate::Fault;
use trimtab_load::summary::Summary;
use trimtab_load::table::Row;

use crate::assessment::Context;
use crate::interval::{Interval, ReleaseTraffic};
use crate::settings::Settings;
use crate::sides::Side;
use crate::statistics::tally::Tally;
use crate::step::{DECAY, INTERVALS_PER_MINUTE, LONG_WINDOW, Stage};

/// Successes have fallen once they're this far below normal. The required drop is closer to the
/// maximum at low traffic, where a smaller one could be noise.
const DROP_MIN: f64 = 0.2;
const DROP_MAX: f64 = 0.5;

/// The number of successes at which [`DROP_MIN`] is three standard deviations. The moving average
/// spans enough intervals to contain this many, up to two minutes.
const EXPECTED_SUCCESSES: f64 = 225.0;

/// Successful requests per interval.
///
/// In these tallies, the `requests` field counts intervals with traffic rather than requests.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Successes {
    /// Moving average over the last few minutes.
    #[prost(message, required, tag = "1")]
    baseline: Tally,
    #[prost(message, required, tag = "2")]
    baseline_client_errors: Tally,
    /// Moving average over enough intervals to contain [`EXPECTED_SUCCESSES`].
    #[prost(message, required, tag = "3")]
    recent: Tally,
    #[prost(message, required, tag = "4")]
    recent_client_errors: Tally,
}

impl Successes {
    /// Initializes the baseline from per-minute history.
    pub(super) fn from_history(minutes: &[Summary], interval_seconds: u32) -> Self {
        let all: Summary = minutes.iter().copied().sum();
        let requests = all.failures.requests as f64;
        if requests == 0.0 {
            return Self::default();
        }

        // Compute the mean request count of a non-empty interval, assuming Poisson arrivals.
        let mean = requests / all.seconds * f64::from(interval_seconds);
        let per_interval = mean / (1.0 - (-mean).exp());
        let to_baseline =
            |count: f64| Tally::new(per_interval * count / requests, 1.0) * f64::from(LONG_WINDOW);

        let client_errors = all.client_faults as f64;
        Self {
            baseline: to_baseline(requests - all.failures.faults as f64 - client_errors),
            baseline_client_errors: to_baseline(client_errors),
            ..Self::default()
        }
    }

    /// Records an interval, and returns how many of its client errors to count as failures.
    pub(super) fn record(
        &mut self,
        context: &Context<'_>,
        interval: &Interval,
        settings: &Settings,
    ) -> f64 {
        let mut successes = 0.0;
        let mut client_errors = 0.0;
        for traffic in Side::BOTH.map(|side| &interval.sides[side]) {
            successes += traffic.load.successes() as f64;
            client_errors += count_client_errors(traffic, settings);
        }

        let baseline = self.baseline.mean().unwrap_or(0.0);
        let span = (EXPECTED_SUCCESSES / baseline).clamp(1.0, f64::from(2 * INTERVALS_PER_MINUTE));
        let decay = 1.0 - 2.0 / (span + 1.0);
        self.recent = self.recent * decay + Tally::new(successes, 1.0);
        self.recent_client_errors =
            self.recent_client_errors * decay + Tally::new(client_errors, 1.0);

        // Three standard deviations, assuming Poisson arrivals.
        let noise = 3.0 / (baseline * span).sqrt();
        let tolerated_drop = settings.threshold.above(0.0);
        let drop = noise.clamp(DROP_MIN, DROP_MAX).max(tolerated_drop);
        let missing_successes = baseline - self.recent.mean().unwrap_or(0.0);
        let normal_errors = self.baseline_client_errors.mean().unwrap_or(0.0);
        let extra_errors = self.recent_client_errors.mean().unwrap_or(0.0) - normal_errors;

        // Freeze the baseline as soon as client errors seem to be replacing successes. At low
        // traffic, they would otherwise come to look normal before the drop is significant.
        let are_replaced = missing_successes.min(extra_errors) > baseline * DROP_MIN / 2.0;
        let is_baseline_frozen = are_replaced && context.step.stage > Stage::Bake;
        if !is_baseline_frozen {
            self.baseline = self.baseline * DECAY + Tally::new(successes, 1.0);
            self.baseline_client_errors =
                self.baseline_client_errors * DECAY + Tally::new(client_errors, 1.0);
        }

        if missing_successes > baseline * drop && !settings.is_ignored {
            (client_errors - normal_errors).max(0.0)
        } else {
            0.0
        }
    }
}

/// Counts the unsuccessful requests that either aren't failures or have an overload status.
fn count_client_errors(traffic: &ReleaseTraffic, settings: &Settings) -> f64 {
    let is_ignored = |method: &str, _: &Row| settings.ignores(method);
    let is_ignored_or_overload =
        |method: &str, row: &Row| settings.ignores(method) || row.status.is_overload();

    let by_instance = false;
    let unsuccessful = traffic.faults(Fault::Unsuccessful, by_instance, is_ignored);
    let failed = traffic.faults(Fault::Failure, by_instance, is_ignored_or_overload);
    unsuccessful.all.total - failed.all.total
}
