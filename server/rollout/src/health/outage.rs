//! Decides whether a release is about to pass only because it was compared with an outage.

use trimtab_load::rate::FAILURES_MIN;
use trimtab_load::service_rates::ServiceRates;

use super::Health;
use super::window::WINDOW_INTERVALS;
use crate::statistics::tally::Tally;
use crate::step::INTERVALS_PER_MINUTE;

impl Health {
    /// Returns the service's error rate if it's in an outage, or hasn't fully recovered from the
    /// one that its baseline was taken from.
    ///
    /// This mustn't block a rollout, since the release may be the fix.
    pub(crate) fn outage_error_rate(&self) -> Option<f64> {
        let threshold = self.failure_threshold()?;
        let baseline = &self.state.baseline;
        let normal = baseline.normal_error_rate();

        // A canary that hardly fails needs no comparison, however badly the control is doing.
        let canary: Tally = self
            .window
            .iter()
            .map(|period| period.sides.canary.failures)
            .sum();
        if canary.mean()? <= threshold.above(0.0) {
            return None;
        }

        let sum =
            |count| -> ServiceRates { self.window.last(count).map(|period| period.rates).sum() };

        // At low traffic, look further back for enough errors, provided that they're continuing.
        let minute = sum(INTERVALS_PER_MINUTE).all;
        let recent = (INTERVALS_PER_MINUTE..=WINDOW_INTERVALS)
            .step_by(INTERVALS_PER_MINUTE as usize)
            .map(sum)
            .find(|rates| rates.all.faults >= FAILURES_MIN)
            .filter(|rates| minute.fraction() >= rates.all.fraction() / 2.0)?;

        let has_not_recovered = baseline.is_from_outage && recent.all.is_worse(normal, threshold);
        (recent.is_outage(normal) || has_not_recovered).then(|| recent.all.fraction())
    }
}
