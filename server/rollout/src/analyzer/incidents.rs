//! Tracks what a rollout remembers about recent problems while it steps back and returns.

use trimtab_proto::internal::v1::{Blip, ControlFailure};
use trimtab_registry::rollout::{Phase, Rollout};

use super::Analyzer;
use crate::assessment::Classification;
use crate::health::Condition;
use crate::moves::{self, Dependency};
use crate::reason::Reason;
use crate::step::{SETTLING, Stage, TREND, WAIT_MAX};

/// What this leader knows about failing dependencies.
#[derive(Debug, Default)]
pub(super) struct DependencyWatch {
    /// A dependency that is, or recently was, the likely cause of a service's errors.
    suspect: Option<SuspectedDependency>,
    /// Whether a service has yet to recover from a dependency's outage.
    is_in_outage: bool,
}

#[derive(Debug)]
struct SuspectedDependency {
    dependency: Dependency,
    /// Intervals since the dependency was last identified as the likely cause.
    age_intervals: u32,
}

impl DependencyWatch {
    pub(super) fn suspect(&self) -> Option<&Dependency> {
        self.suspect.as_ref().map(|suspect| &suspect.dependency)
    }
}

impl Analyzer {
    /// Records which dependency, if any, is the likely cause of errors. Call once per interval.
    ///
    /// Errors caused by a dependency stay in the service's windows after the dependency recovers.
    /// The dependency is therefore remembered for another `TREND` intervals.
    pub(crate) fn set_dependency(&mut self, latest: Option<Dependency>) {
        let mut earlier = self.dependency.suspect.take();
        if let Some(earlier) = &mut earlier {
            earlier.age_intervals += 1;
        }
        let earlier = earlier.filter(|earlier| earlier.age_intervals <= TREND);
        let latest = latest.map(|dependency| SuspectedDependency {
            dependency,
            age_intervals: 0,
        });

        // Prefer a dependency that changed recently. A tie goes to `latest`, because `max_by_key`
        // returns the last maximum.
        self.dependency.suspect = earlier
            .into_iter()
            .chain(latest)
            .max_by_key(|suspect| suspect.dependency.change.is_some());
    }

    /// Updates the timers that outlast a step. Call once per interval.
    pub(super) fn update_incidents(&mut self, rollout: &Rollout) {
        let is_idle = self.is_idle();
        let is_healthy = !self.any_signal_is(&[
            Classification::ServiceWorse,
            Classification::ServiceUnstable,
            Classification::Suspected,
        ]);
        let is_suspected = self.any_signal_is(&[Classification::Suspected]);
        let waits_for_dependency = self.dependency.suspect.is_some()
            && self.any_signal_is(&[Classification::ServiceWorse]);

        let incidents = &mut self.incidents;
        if is_suspected {
            incidents.suspected_intervals += 1;
        } else {
            incidents.suspected_intervals = 0;
        }
        if is_healthy {
            incidents.healthy_intervals += u32::from(!is_idle);
        } else {
            incidents.healthy_intervals = 0;
        }
        incidents.dependency_intervals += u32::from(waits_for_dependency);
        self.forget_old_incidents(rollout);
        self.update_blip(rollout, is_healthy && !is_idle);

        // Traffic during an outage can't show that the canary is healthy, so restart the step once
        // the service recovers.
        self.dependency.is_in_outage |= waits_for_dependency;
        if is_healthy && self.dependency.is_in_outage {
            self.dependency.is_in_outage = false;
            if rollout.is_live() {
                self.start_step(rollout);
            }
        }
    }

    /// Ends a blip if a canary looks worse than its control, or else counts a healthy interval
    /// toward the interrupted bake.
    fn update_blip(&mut self, rollout: &Rollout, is_healthy: bool) {
        // Without a detour, the step back was proposed but never applied.
        if rollout.phase.detour().is_none() || self.is_canary_implicated() {
            if self.incidents.blip.take().is_some() {
                for service in &mut self.services {
                    service.needs_checkpoint = true;
                }
            }
            return;
        }

        let is_after_bake_step = self.step(rollout).map(|step| step.stage) > Some(Stage::Bake);
        if let Some(blip) = &mut self.incidents.blip {
            blip.baked_intervals += u32::from(is_healthy && is_after_bake_step);
        }
    }

    /// Returns whether a canary has a problem that its control doesn't share.
    fn is_canary_implicated(&self) -> bool {
        let mut findings = self.services.iter().flat_map(|service| &service.findings);
        findings.any(|findings| findings.conditions.canary == Condition::Failing)
            || self.any_signal_is(&[Classification::Suspected])
            || self.has_worse_canary()
    }

    fn forget_old_incidents(&mut self, rollout: &Rollout) {
        let incidents = &mut self.incidents;

        // A bake restarts after every step back, so forgiving those could make it loop forever.
        let is_stepped_back = rollout.phase.detour().is_some();
        if incidents.healthy_intervals >= WAIT_MAX && !is_stepped_back && !rollout.is_bake() {
            incidents.forgiven_steps_back = rollout.steps_back;
            incidents.early_steps_back = 0;
            incidents.dependency_intervals = 0;
        }

        // A control that struggled may only have been cold, so try it again in the next incident.
        let has_recovered = rollout.has_all_traffic() && incidents.healthy_intervals >= SETTLING;
        if has_recovered && !moves::has_stepped_back_too_often(rollout, incidents) {
            incidents.control_failure = None;
        }
    }

    pub(super) fn record_step_back(&mut self, rollout: &Rollout, reason: &Reason) {
        // Only a sudden outage can be a blip. A gradual degradation may be an overload that needs
        // the full length of each step to build up again.
        if reason.is_outage() && !self.is_canary_implicated() {
            let baked_intervals = self.counted_intervals();
            self.incidents.blip = Some(Blip { baked_intervals });
        }

        let incidents = &mut self.incidents;
        incidents.step_back_reason = Some(reason.render_wait(rollout));
        if reason.is_outage() {
            // The limit keeps a lost proposal from being counted twice.
            let steps_back = moves::recent_steps_back(rollout, incidents);
            incidents.early_steps_back = incidents.early_steps_back.min(steps_back) + 1;
        }
    }

    pub(super) fn record_trial(&mut self, rollout: &Rollout, reason: &Reason) {
        self.incidents.step_back_reason = Some(reason.render_wait(rollout));
        self.incidents.control_failure = None;
    }

    /// Records that a step back or trial is being undone because of `problem` with a control.
    pub(super) fn record_control_failure(&mut self, rollout: &Rollout, problem: &Reason) {
        let earlier = self.incidents.control_failure.take();
        let is_trial = matches!(rollout.phase, Phase::OnTrial(_))
            || earlier.is_some_and(|earlier| earlier.is_trial);

        let message = problem.render(rollout).message();
        self.incidents.step_back_reason = Some(problem.render_wait(rollout));
        self.incidents.control_failure = Some(ControlFailure { message, is_trial });
    }
}
