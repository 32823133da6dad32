//! Decides when a step is complete or overdue, and what follows it.

use trimtab_registry::rollout::{Cause, Finding, Move, Phase, Rollout};

use super::Analyzer;
use crate::analysis::Analysis;
use crate::messages::summary;
use crate::reason::{Clause, Reason};
use crate::step::{self, INTERVALS_PER_MINUTE, LONG_WINDOW, Stage};

/// Maximum number of intervals for a step that's being repeated after a step back.
const REPEATED_STEP_MAX: u32 = 10 * INTERVALS_PER_MINUTE;

/// Request count at which a low-traffic step stops getting extra time to collect data.
const COLLECTION_REQUESTS_MAX: u64 = 4_000;

/// How long a low-traffic step may collect data before it can be held, in bake durations.
const COLLECTION_BAKES_MAX: u32 = 12;

impl Analyzer {
    /// Returns whether the step has had enough intervals with traffic.
    pub(super) fn is_step_complete(&self, rollout: &Rollout) -> bool {
        self.intervals_left(rollout) == 0 && self.has_full_windows(rollout)
    }

    pub(super) fn intervals_left(&self, rollout: &Rollout) -> u32 {
        let mut needed_intervals = self.planned_intervals(rollout);
        if rollout.phase.detour().is_some() {
            needed_intervals = needed_intervals.min(REPEATED_STEP_MAX);
        }
        needed_intervals.saturating_sub(self.counted_intervals())
    }

    /// Returns the intervals until the step's planned duration has elapsed.
    pub(super) fn until_overdue(&self, rollout: &Rollout) -> u32 {
        self.planned_intervals(rollout)
            .saturating_sub(self.progress.elapsed_intervals)
    }

    /// Returns whether a low-traffic service just needs more time to collect enough requests.
    ///
    /// Holding such a rollout is pointless, since the operator could only wait as well.
    pub(super) fn is_collecting_requests(&self, rollout: &Rollout) -> bool {
        let intervals_max =
            COLLECTION_BAKES_MAX * step::intervals_for(&rollout.plan, rollout.plan.bake_seconds);
        let is_collecting = |service: &Analysis| {
            let requests = service.verdict.canary_requests + service.verdict.control_requests;
            requests < COLLECTION_REQUESTS_MAX && !service.clock().is_missing_traffic()
        };

        self.progress.elapsed_intervals < intervals_max && self.services.iter().any(is_collecting)
    }

    /// Returns whether this leader has observed `LONG_WINDOW` intervals of the step. A step shorter
    /// than that must have been observed for its full length.
    pub(super) fn has_full_windows(&self, rollout: &Rollout) -> bool {
        self.until_observed(self.planned_intervals(rollout).min(LONG_WINDOW)) == 0
    }

    /// Returns the intervals until this leader has observed `count` of the step in every service.
    pub(super) fn until_observed(&self, count: u32) -> u32 {
        let observed = self
            .services
            .iter()
            .map(|service| service.clock().observed_intervals);
        count.saturating_sub(observed.min().unwrap_or(count))
    }

    fn planned_intervals(&self, rollout: &Rollout) -> u32 {
        self.step(rollout).map_or(0, |step| step.intervals)
    }

    /// Returns the move that follows a passed step: either a planned pause or the next step.
    pub(super) fn pass_step(&mut self, rollout: &Rollout) -> (Move, Reason) {
        let Some(step) = self.step(rollout) else {
            return (Move::Advance, Reason::default());
        };
        if step.stage == Stage::Bake {
            for service in &mut self.services {
                service.bake = Some(service.verdict.clone());
            }
        }
        if let Some(reason) = self.planned_pause(rollout) {
            return (Move::Pause, reason);
        }

        let finding = if step.relies_on_baseline {
            summary::describe_whole_service(&self.services)
        } else if rollout.is_at_last_step() {
            summary::describe_completion(rollout, &self.services)
        } else {
            Finding::default()
        };
        (Move::Advance, finding.into())
    }

    /// Returns the reason to pause once the current step passes, if the plan calls for that.
    fn planned_pause(&self, rollout: &Rollout) -> Option<Reason> {
        let Phase::Climbing(climb) = rollout.phase else {
            return None;
        };
        // Don't pause again on steps that are being repeated after a step back.
        if climb.step != self.highest_step {
            return None;
        }

        let plan = &rollout.plan;
        let share = rollout.share();
        if plan.pause_for_checks && climb.resumed_from == Cause::None {
            Some(Reason::new(Cause::Check, Clause::AwaitingCheck(share)))
        } else if plan.pause_at.contains(&share) && climb.resumed_from != Cause::PauseAt {
            Some(Reason::new(Cause::PauseAt, Clause::PlannedPause(share)))
        } else {
            None
        }
    }
}
