//! Sums the current step's recent traffic.

use trimtab_load::service_rates::ServiceRates;

use super::Health;
use super::faults::Faults;
use crate::sides::{Side, Sides};
use crate::statistics::tally::Tally;
use crate::step::{INTERVALS_PER_MINUTE, SETTLING};

/// The number of analysis intervals in a quarter of a minute.
///
/// A service is degraded if it exceeds a threshold in every quarter of the last minute, or in each
/// of the last three minutes.
pub(super) const INTERVALS_PER_QUARTER: u32 = INTERVALS_PER_MINUTE / 4;

/// A release's last minute is only evaluated if the release had traffic in at least this many of
/// the minute's four quarters.
const ACTIVE_QUARTERS_MIN: usize = 3;

/// How far back the analysis looks when the canary has all traffic.
pub(super) const WINDOW_INTERVALS: u32 = 30 * INTERVALS_PER_MINUTE;

/// One interval's traffic, both service-wide and per release.
#[derive(Debug)]
pub(super) struct Period {
    pub(super) service: ErrorsAndLatency,
    /// The errors as alarms count them, including those of outliers and ignored methods.
    pub(super) rates: ServiceRates,
    pub(super) sides: Sides<ErrorsAndLatency>,
    pub(super) faults: Sides<Faults>,
    /// Whether any of the control's errors were excluded as cold-start errors.
    pub(super) is_control_cold: bool,
}

/// The values that are compared with the baseline.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ErrorsAndLatency {
    pub(super) failures: Tally,
    pub(super) latency: Tally,
}

impl Health {
    /// Returns both releases' unsuccessful requests over the last `count` intervals.
    pub(super) fn sum_unsuccessful(&self, count: u32) -> Tally {
        let faults = self.sum_faults(count);
        faults.canary.at_worst() + faults.control.at_worst()
    }

    pub(super) fn sum_faults(&self, count: u32) -> Sides<Faults> {
        let periods = self.window.last(count);
        Sides::from_fn(|side| periods.clone().map(|period| &period.faults[side]).sum())
    }

    pub(super) fn sum_last(&self, count: u32) -> ErrorsAndLatency {
        ErrorsAndLatency::sum(self.window.last(count).map(|period| period.service))
    }

    /// Returns the window lengths to try when the canary has very little traffic.
    ///
    /// A short window forgets an outage that has ended, and a long one collects enough requests.
    /// All of them skip the step's first minute, which includes requests sent at the old weights.
    pub(super) fn settled_windows(&self) -> impl Iterator<Item = u32> {
        let settled = (self.window.iter().len() as u32).saturating_sub(INTERVALS_PER_MINUTE);
        [SETTLING, 3 * SETTLING, WINDOW_INTERVALS]
            .into_iter()
            .map(move |count| count.min(settled))
    }

    /// Returns whether a release had a problem throughout the last minute. Requiring a full minute
    /// filters out brief stalls and slow requests left over from an earlier step.
    pub(super) fn persists_for_a_minute(
        &self,
        side: Side,
        has_problem: impl Fn(ErrorsAndLatency) -> bool,
    ) -> bool {
        let quarters = (0..INTERVALS_PER_MINUTE)
            .step_by(INTERVALS_PER_QUARTER as usize)
            .map(move |start| {
                let periods = self
                    .window
                    .last(start + INTERVALS_PER_QUARTER)
                    .skip(start as usize);
                ErrorsAndLatency::sum(periods.map(|period| period.sides[side]))
            });
        let mut active_quarters = quarters.filter(|quarter| quarter.failures.requests > 0.0);
        self.has_intervals(INTERVALS_PER_MINUTE)
            && active_quarters.clone().count() >= ACTIVE_QUARTERS_MIN
            && active_quarters.all(has_problem)
    }

    pub(super) fn sum_side(&self, side: Side, count: u32) -> ErrorsAndLatency {
        ErrorsAndLatency::sum(self.window.last(count).map(|period| period.sides[side]))
    }

    /// Returns whether this leader has seen `count` intervals with traffic in this step.
    pub(super) fn has_intervals(&self, count: u32) -> bool {
        self.window.iter().len() >= count as usize
    }
}

impl ErrorsAndLatency {
    pub(super) fn sum(parts: impl Iterator<Item = ErrorsAndLatency>) -> ErrorsAndLatency {
        parts.fold(ErrorsAndLatency::default(), |sum, values| {
            ErrorsAndLatency {
                failures: sum.failures + values.failures,
                latency: sum.latency + values.latency,
            }
        })
    }
}
