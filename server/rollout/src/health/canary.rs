//! Compares the releases immediately after a step back, to decide whether to step back further.
//!
//! The count signals wait a minute, because requests sent at the old weights are still timing out.
//! This comparison only estimates those requests, so it can move traffic but never roll back.

use trimtab_load::rate::FAILURES_MIN;
use trimtab_load::threshold::Threshold;

use super::comparison::Significance;
use super::faults::{Evidence, Faults};
use super::{Health, OUTAGE_MARGIN};
use crate::assessment::Context;
use crate::finding::Service;
use crate::sides::Sides;
use crate::statistics::tally::Tally;
use crate::step::SETTLING;

/// Threshold for the canary's non-success rate, relative to the control's. A smaller difference can
/// wait for the count signals.
const THRESHOLD: Threshold = Threshold::new(2.0, OUTAGE_MARGIN);

impl Health {
    /// Returns each release's unsuccessful requests since a step back, if the canary's rate is
    /// clearly higher.
    pub(super) fn find_failing_canary(&self, context: &Context<'_>) -> Option<Sides<Tally>> {
        if !context.rollout.phase.is_descending() || self.settings.failures.is_ignored {
            return None;
        }

        // Errors from before the step back show up as a drop in in-flight requests. Without this
        // correction, the end of a shared outage would look like a failing canary.
        let faults = self.comparable_faults(SETTLING);
        let mut canary = self.canary_faults(&faults.canary);
        canary.total = (canary.total + faults.canary.in_flight_change.min(0.0)).max(0.0);

        let control = faults.control.at_worst();
        (canary.total >= FAILURES_MIN as f64 && self.is_clearly_higher(canary, control))
            .then_some(Sides::new(canary, control))
    }

    /// Remembers a failing canary until it has done clearly better.
    ///
    /// At its first step, a canary has too little traffic to degrade the service. The service would
    /// seem to have recovered, and the canary would get its share back.
    pub(super) fn update_canary_problem(&mut self, context: &Context<'_>) {
        let has_recovered = |earlier: &Evidence| {
            let mut since = self
                .settled_windows()
                .map(|count| self.canary_faults(&self.comparable_faults(count).canary));
            !context.rollout.phase.is_descending()
                || since.any(|since| self.is_clearly_higher(earlier.canary, since))
        };
        self.state.canary_problem = match self.find_failing_canary(context) {
            Some(Sides { canary, control }) => Some(Evidence { canary, control }),
            None => self
                .state
                .canary_problem
                .filter(|earlier| !has_recovered(earlier)),
        };
    }

    pub(crate) fn earlier_canary_problem(&self) -> Option<Service> {
        let Evidence { canary, control } = self.state.canary_problem?;
        Some(Service::OnlyCanaryFails(Sides::new(canary, control)))
    }

    /// Returns the canary's unsuccessful requests, without an outlying instance or bucket set.
    fn canary_faults(&self, faults: &Faults) -> Tally {
        let counted = if self.settings.successes.is_ignored {
            &faults.failed
        } else {
            &faults.unsuccessful
        };
        counted.without_outlier().started(faults.stream_change)
    }

    /// Sums the last `count` intervals, except those in which the control's errors were hidden.
    pub(super) fn comparable_faults(&self, count: u32) -> Sides<Faults> {
        let periods = self.window.last(count);
        let periods = periods.filter(|period| !period.is_control_cold);
        Sides::from_fn(|side| periods.clone().map(|period| &period.faults[side]).sum())
    }

    fn is_clearly_higher(&self, faults: Tally, other: Tally) -> bool {
        let threshold = THRESHOLD.at_least(self.settings.successes.threshold);
        self.compare(faults, other)
            .exceeds(threshold, Significance::Strong.alpha())
    }
}
