//! Finds the client errors and redirects that have taken the place of successful calls.
//!
//! Visitors cause most client errors. So these count against the service only while it has less
//! than half of its usual successes.

use prost::Message;
use trimtab_load::rate::Fault;
use trimtab_load::summary::Summary;
use trimtab_load::table::Row;

use crate::assessment::Context;
use crate::interval::Interval;
use crate::settings::Settings;
use crate::sides::Side;
use crate::statistics::tally::Tally;
use crate::step::{DECAY, LONG_WINDOW};

/// A smaller number of successes can halve by chance. So a quiet service is judged by as many
/// intervals as usually have this many successes.
const EXPECTED_MIN: f64 = 10.0;

/// The successes of a service for each interval. The `requests` of these tallies are not calls, but
/// the number of intervals that had a call.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Successes {
    /// The successes of the last minutes.
    #[prost(message, required, tag = "1")]
    baseline: Tally,
    #[prost(message, required, tag = "2")]
    baseline_client_errors: Tally,
    /// The successes of the last interval, or of as many as usually have [`EXPECTED_MIN`].
    #[prost(message, required, tag = "3")]
    recent: Tally,
}

impl Successes {
    /// Takes these minutes as the usual ones.
    pub(super) fn from_history(minutes: &[Summary], interval_seconds: u32) -> Self {
        let all: Summary = minutes.iter().copied().sum();
        let requests = all.failures.requests as f64;
        if requests == 0.0 {
            return Self::default();
        }

        // If calls arrive independently, this is their mean in an interval that has any.
        let mean = requests / all.seconds * f64::from(interval_seconds);
        let per_interval = mean / (1.0 - (-mean).exp());
        let baseline =
            |count: f64| Tally::new(per_interval * count / requests, 1.0) * f64::from(LONG_WINDOW);

        let client_errors = all.client_faults as f64;
        Self {
            baseline: baseline(requests - all.failures.faults as f64 - client_errors),
            baseline_client_errors: baseline(client_errors),
            recent: Tally::default(),
        }
    }

    /// Adds an interval, and returns its client errors that count as failures.
    pub(super) fn add(
        &mut self,
        context: &Context<'_>,
        interval: &Interval,
        settings: &Settings,
    ) -> f64 {
        let mut successes = 0.0;
        let mut client_errors = 0.0;
        for sample in Side::BOTH.map(|side| &interval.sides[side]) {
            let faults = |fault, counts_overload: bool| {
                let is_excluded = |method: &str, row: &Row| {
                    settings.ignores(method) || !counts_overload && row.status.is_overload()
                };
                sample.faults(fault, false, is_excluded).all.total
            };
            successes += sample.load.successes() as f64;
            client_errors += faults(Fault::Unsuccessful, true) - faults(Fault::Failure, false);
        }

        let baseline = self.baseline.mean().unwrap_or(0.0);
        let decay = (1.0 - baseline / EXPECTED_MIN).clamp(0.0, 1.0 - 1.0 / EXPECTED_MIN);
        self.recent = self.recent * decay + Tally::new(successes, 1.0);
        let have_halved = self.recent.mean() < Some(baseline / 2.0);
        let extra_errors = client_errors - self.baseline_client_errors.mean().unwrap_or(0.0);

        // A bake that can't step back must not get used to the errors, and then pass.
        let are_replaced_by_errors = have_halved && extra_errors > baseline / 4.0;
        if !(are_replaced_by_errors && context.step.relies_on_baseline) {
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
