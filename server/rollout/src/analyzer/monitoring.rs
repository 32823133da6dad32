//! Decides when a completed rollout stops monitoring its release, and tears down its controls.

use trimtab_registry::rollout::{Phase, Rollout};
use trimtab_registry::state::Registry;

use super::Analyzer;
use crate::checkpoint::service_skip_reason;
use crate::reason::Reason;
use crate::step::{self, WAIT_MAX};

/// How long after shipping a rollout can still step back.
const MONITORING_SECONDS: u32 = 3_600;

impl Analyzer {
    /// Returns `Some` if it's time to stop monitoring.
    ///
    /// The returned reason is normally empty. If the monitoring period ends with an unresolved
    /// problem (`waits_for`), that problem is returned instead, and an operator must decide what to
    /// do with the controls.
    pub(super) fn end_of_monitoring(
        &self,
        registry: &Registry,
        rollout: &Rollout,
        waits_for: Option<&Reason>,
    ) -> Option<Reason> {
        if rollout.phase != Phase::Monitoring {
            return None;
        }
        if self.monitoring_intervals_left(rollout) == 0 {
            return Some(waits_for.cloned().unwrap_or_default());
        }

        let cannot_analyze = self
            .services
            .iter()
            .all(|service| service_skip_reason(&service.verdict).is_some());
        (cannot_analyze || !registry.has_controls_available(rollout)).then(Reason::default)
    }

    pub(super) fn monitoring_intervals_left(&self, rollout: &Rollout) -> u32 {
        let since_shipping = self
            .services
            .iter()
            .map(|service| service.clock().intervals_since_shipping)
            .max();
        let planned = step::intervals_for(&rollout.plan, MONITORING_SECONDS);
        let left = planned.saturating_sub(since_shipping.unwrap_or(0));

        // A release that has just regained all traffic may be about to fail again.
        left.max(WAIT_MAX.saturating_sub(self.progress.elapsed_intervals))
    }

    /// Returns whether it's time to tear down a completed rollout's controls.
    pub(crate) fn is_teardown_due(&self, rollout: &Rollout) -> bool {
        let seconds = rollout.plan.teardown_after_seconds.unwrap_or_default();
        rollout.awaits_teardown
            && self.progress.waits_for.is_none()
            && self.progress.elapsed_intervals >= step::intervals_for(&rollout.plan, seconds)
    }
}
