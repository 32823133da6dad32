//! Moves a rollout between phases. The callers check that a move is allowed, and set the weights.

use crate::model::command::Change;
use crate::model::rollout::{Cause, Climb, Detour, Ending, Finding, Phase, Rollout, Verdict};

impl Rollout {
    /// Returns the phase after moving up to `step`, which abandons any detour.
    pub(super) fn advanced_to(&self, step: u32) -> Phase {
        if step >= self.plan.end() {
            self.completed()
        } else if self.is_bake() && step + 1 == self.plan.end() {
            Phase::Baking
        } else {
            Phase::Climbing(Climb {
                step,
                resumed_from: Cause::None,
            })
        }
    }

    /// Returns the phase after undoing a step back by moving up to `step`.
    pub(super) fn returned_to(&self, step: u32) -> Phase {
        match self.phase.detour() {
            Some(detour) if step < detour.origin => Phase::Returning(Detour { step, ..detour }),
            _ => self.advanced_to(step),
        }
    }

    /// Returns the detour after moving down to `step`. An existing detour keeps its origin.
    pub(super) fn detour_to(&self, step: u32) -> Detour {
        let origin = self.stepped_back_from().or(self.step()).unwrap_or(step);
        Detour { step, origin }
    }

    /// Enters `phase`, releasing any pause or hold.
    pub(super) fn enter(&mut self, phase: Phase, finding: Finding, change: &Change) {
        if phase.is_descending() && !self.phase.is_descending() {
            self.steps_back = self.steps_back.saturating_add(1);
        }

        self.phase = phase;
        self.halt = None;
        self.finding = finding;
        self.changed_at = change.at;
        self.awaits_teardown = false;
    }

    /// Ends the rollout at its current step.
    pub(super) fn end(&mut self, verdict: Verdict, finding: Finding, change: &Change) {
        let origin = match verdict {
            Verdict::RolledBack => self.stepped_back_from(),
            _ => None,
        };
        let ending = Ending {
            verdict,
            step: self.step(),
            origin,
        };
        self.enter(Phase::Ended(ending), finding, change);
    }

    /// Ends the monitoring of a completed rollout. Has no effect in any other phase.
    pub(super) fn stop_monitoring(&mut self) {
        if self.phase == Phase::Monitoring {
            self.phase = self.completed();
        }
    }

    fn completed(&self) -> Phase {
        Phase::Ended(Ending {
            verdict: Verdict::Completed,
            step: Some(self.plan.end()),
            origin: None,
        })
    }
}
