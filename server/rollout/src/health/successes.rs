//! Detects when successful responses are replaced by client errors or redirects.
//!
//! Most client errors are caused by end users, so they only count against the service while
//! successful traffic is below half its normal level.

use prost::Message;
use trimtab_load::rate::Fault;
use trimtab_load::summary::Summary;
use trimtab_load::table::Row;

use crate::assessment::Context;
use crate::interval::{Interval, ReleaseTraffic};
use crate::settings::Settings;
use crate::sides::Side;
use crate::statistics::tally::Tally;
use crate::step::{DECAY, LONG_WINDOW};

/// Minimum number of expected successes in a comparison, since a smaller count could halve by
/// chance. At low traffic, several intervals are averaged to reach this number.
const EXPECTED_SUCCESSES_MIN: f64 = 10.0;

/// Extra client errors count as replacing successes once they exceed this fraction of the normal
/// number of successes.
const REPLACED_FRACTION_MIN: f64 = 0.25;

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
    /// Successes in the last interval. At low traffic, this is a moving average over enough
    /// intervals to expect [`EXPECTED_SUCCESSES_MIN`] successes.
    #[prost(message, required, tag = "3")]
    recent: Tally,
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
            recent: Tally::default(),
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
        let decay = (1.0 - baseline / EXPECTED_SUCCESSES_MIN)
            .clamp(0.0, 1.0 - 1.0 / EXPECTED_SUCCESSES_MIN);
        self.recent = self.recent * decay + Tally::new(successes, 1.0);
        let have_halved = self.recent.mean() < Some(baseline / 2.0);
        let extra_errors = client_errors - self.baseline_client_errors.mean().unwrap_or(0.0);

        // Freeze the baseline while client errors are replacing successes. Otherwise, a bake that
        // can't step back would come to treat the errors as normal and pass.
        let are_replaced_by_errors = have_halved && extra_errors > baseline * REPLACED_FRACTION_MIN;
        let is_baseline_frozen = are_replaced_by_errors && context.step.relies_on_baseline;
        if !is_baseline_frozen {
            self.baseline = self.baseline * DECAY + Tally::new(successes, 1.0);
            self.baseline_client_errors =
                self.baseline_client_errors * DECAY + Tally::new(client_errors, 1.0);
        }

        if have_halved && !settings.is_ignored {
            extra_errors.max(0.0)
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
