//! Decides when a step is complete or overdue, and what follows it.

use trimtab_registry::rollout::{Cause, Finding, Move, Phase, Rollout};

use super::Analyzer;
use crate::analysis::Analysis;
use crate::messages::summary;
use crate::reason::{Clause, Reason};
use crate::step::{self, INTERVALS_PER_MINUTE, LONG_WINDOW, SETTLING, Stage, Step};

/// Maximum number of intervals for a step that's being repeated after a step back. After a blip,
/// it's [`SETTLING`] instead.
const REPEATED_STEP_MAX: u32 = 10 * INTERVALS_PER_MINUTE;

/// Request count at which a low-traffic step stops getting extra time to collect data.
const COLLECTION_REQUESTS_MAX: u64 = 4_000;

/// How long a low-traffic step may collect data before it can be held, in bake durations.
const COLLECTION_BAKES_MAX: u32 = 12;

impl Analyzer {
    /// Returns the current step, shortened if it's being repeated or resumed.
    ///
    /// The signals see the shortened step too, so they apply the conditions for ending a bake in
    /// time.
    pub(super) fn step(&self, rollout: &Rollout) -> Option<Step> {
        let intervals_max = match (rollout.phase.detour(), self.incidents.blip) {
            (None, _) => u32::MAX,
            (Some(_), None) => REPEATED_STEP_MAX,
            (Some(_), Some(_)) => SETTLING,
        };
        Some(Step {
            intervals: self.planned_intervals(rollout).min(intervals_max),
            ..Step::new(&rollout.plan, self.progress.step?)
        })
    }

    /// Returns how many more intervals with traffic the step needs before it's complete.
    pub(crate) fn intervals_left(&self, rollout: &Rollout) -> u32 {
        let needed = self.step(rollout).map_or(0, |step| step.intervals);
        let uncounted = needed.saturating_sub(self.counted_intervals());
        uncounted.max(self.intervals_until_full_windows(rollout))
    }

    /// Returns whether the step has had enough intervals with traffic.
    pub(super) fn is_step_complete(&self, rollout: &Rollout) -> bool {
        self.intervals_left(rollout) == 0
    }

    /// Returns how many intervals of a bake that's returning from a blip needn't be repeated.
    ///
    /// A bake only resumes after its first step back, or a release that fails in bursts could pass
    /// between two of them. At least `LONG_WINDOW` remains, so the verdict rests on full windows.
    pub(super) fn resumable_intervals(&self, rollout: &Rollout) -> u32 {
        let can_resume =
            rollout.phase == Phase::Baking && rollout.has_all_traffic() && rollout.steps_back == 1;
        match (self.incidents.blip, rollout.step()) {
            (Some(blip), Some(index)) if can_resume => {
                let planned = Step::new(&rollout.plan, index).intervals;
                blip.baked_intervals
                    .min(planned.saturating_sub(LONG_WINDOW))
            }
            _ => 0,
        }
    }

    /// Restarts a bake's timer, keeping the accumulated evidence.
    pub(super) fn restart_bake(&mut self) {
        self.progress.resumed_intervals = 0;
        self.services.iter_mut().for_each(Analysis::restart_clock);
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
        self.intervals_until_full_windows(rollout) == 0
    }

    fn intervals_until_full_windows(&self, rollout: &Rollout) -> u32 {
        let needed = self.step(rollout).map_or(0, |step| step.intervals);
        self.until_observed(needed.min(LONG_WINDOW))
    }

    /// Returns the intervals until this leader has observed `count` of the step in every service.
    pub(super) fn until_observed(&self, count: u32) -> u32 {
        let observed = self
            .services
            .iter()
            .map(|service| service.clock().observed_intervals);
        count.saturating_sub(observed.min().unwrap_or(0))
    }

    /// Returns the step's duration in the plan, less any that a resumed bake carried over.
    fn planned_intervals(&self, rollout: &Rollout) -> u32 {
        let planned = |index| Step::new(&rollout.plan, index).intervals;
        let planned = self.progress.step.map_or(0, planned);
        planned.saturating_sub(self.progress.resumed_intervals)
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
            summary::describe_whole_service(rollout, &self.services)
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
