//! Compares the releases immediately after a step back, to decide whether to step back further.
//!
//! The count signals wait a minute, because requests sent at the old weights are still timing out.
//! This comparison only estimates those requests, so it can move traffic but never roll back.

use prost::Message;
use trimtab_load::rate::FAILURES_MIN;
use trimtab_load::threshold::Threshold;

use super::{Health, OUTAGE_MARGIN, Period, unsuccessful_rate};
use crate::assessment::Context;
use crate::finding::Service;
use crate::sides::{Side, Sides};
use crate::statistics::tally::{Breakdown, Tally};
use crate::step::SETTLING;

/// Threshold for the canary's non-success rate, relative to the control's. A smaller difference can
/// wait for the count signals.
const THRESHOLD: Threshold = Threshold::new(2.0, OUTAGE_MARGIN);

/// Significance level (Fisher's test) at which the canary counts as failing, or as recovered.
const ALPHA: f64 = 1e-3;

/// Each release's unsuccessful requests when the canary was last found failing.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct UnsuccessfulRequests {
    #[prost(message, required, tag = "1")]
    canary: Tally,
    #[prost(message, required, tag = "2")]
    control: Tally,
}

impl Health {
    /// Returns each release's unsuccessful requests since a step back, if the canary's rate is
    /// clearly higher.
    pub(super) fn find_failing_canary(&self, context: &Context<'_>) -> Option<Sides<Tally>> {
        if !context.is_stepping_back || self.settings.failures.is_ignored {
            return None;
        }

        // Errors from before the step back show up as a drop in in-flight requests. Without this
        // correction, the end of a shared outage would look like a failing canary.
        let periods = self.comparable_periods(SETTLING);
        let in_flight_change: f64 = periods.map(|period| period.canary_in_flight_change).sum();
        let mut canary = self.canary_faults(SETTLING);
        canary.total = (canary.total + in_flight_change.min(0.0)).max(0.0);

        let control = self.control_faults();
        (canary.total >= FAILURES_MIN as f64 && self.is_clearly_higher(canary, control))
            .then_some(Sides::new(canary, control))
    }

    /// Remembers a failing canary until it has done clearly better.
    ///
    /// At its first step, a canary has too little traffic to degrade the service. The service would
    /// seem to have recovered, and the canary would get its share back.
    pub(super) fn update_canary_problem(&mut self, context: &Context<'_>) {
        let has_recovered = |earlier: &UnsuccessfulRequests| {
            let mut since = self
                .settled_windows()
                .map(|count| self.canary_faults(count));
            !context.is_stepping_back
                || since.any(|since| self.is_clearly_higher(earlier.canary, since))
        };
        self.state.canary_problem = match self.find_failing_canary(context) {
            Some(Sides { canary, control }) => Some(UnsuccessfulRequests { canary, control }),
            None => self
                .state
                .canary_problem
                .filter(|earlier| !has_recovered(earlier)),
        };
    }

    pub(super) fn earlier_canary_problem(&self) -> Option<Service> {
        let UnsuccessfulRequests { canary, control } = self.state.canary_problem?;
        Some(Service::OnlyCanaryFails(Sides::new(canary, control)))
    }

    /// Returns the canary's unsuccessful requests, without an outlying instance or bucket set.
    fn canary_faults(&self, count: u32) -> Tally {
        let faults = self.comparable_periods(count).map(|period| {
            if self.settings.successes.is_ignored {
                &period.failed.canary
            } else {
                &period.unsuccessful.canary
            }
        });
        faults.sum::<Breakdown>().without_outlier()
    }

    pub(super) fn control_faults(&self) -> Tally {
        unsuccessful_rate(self.comparable_periods(SETTLING), Side::Control)
    }

    /// Returns the last `count` intervals, except those in which the control's errors were hidden.
    fn comparable_periods(&self, count: u32) -> impl Iterator<Item = &Period> + Clone {
        self.window
            .last(count)
            .filter(|period| !period.is_control_cold)
    }

    fn is_clearly_higher(&self, faults: Tally, other: Tally) -> bool {
        let threshold = THRESHOLD.at_least(self.settings.successes.threshold);
        self.is_higher(faults, other, threshold, ALPHA)
    }
}
