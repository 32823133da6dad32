//! Runs the decision table, and converts its action into a move for the registry.

use trimtab_proto::internal::v1::{Diagnosis, RolloutFinding};
use trimtab_proto::v1::RolloutCause;
use trimtab_registry::rollout::{Cause, Finding, Move, Phase, Rollout};
use trimtab_registry::state::Registry;

use super::Analyzer;
use crate::assessment::Classification;
use crate::moves::{self, Action, ActionWithReason, Inputs};
use crate::reason::{Clause, Reason};
use crate::status::next_move::Expected;
use crate::step::{INTERVALS_PER_MINUTE, LONG_WINDOW};

/// What the decision table makes of an interval.
struct Evaluation {
    action: Action,
    reason: Reason,
    /// The problem with a control, if one is worse than its canary.
    worse_control: Option<Reason>,
    diagnosis: Diagnosis,
    lacks_data: bool,
    /// What is expected to follow if the action leaves the rollout at this step.
    expected: Option<Expected>,
}

impl Analyzer {
    /// Decides the rollout's next move. Call once per interval.
    pub fn decide(&mut self, registry: &Registry, rollout: &Rollout) -> (Move, Finding) {
        let (next_move, reason) = self.next_move(registry, rollout);
        self.reason = reason;
        (next_move, self.reason.render(rollout))
    }

    /// Returns the reason for the last move returned by [`Self::decide`].
    pub fn reason(&self) -> &Reason {
        &self.reason
    }

    fn next_move(&mut self, registry: &Registry, rollout: &Rollout) -> (Move, Reason) {
        let stay = (Move::Stay, Reason::default());
        if !rollout.is_under_analysis() {
            self.progress.waits_for = None;
            return stay;
        }

        // Make no move until this leader has analyzed an interval of the step. Before then, it
        // could shift traffic to the control without knowing that the control is worse.
        let has_findings = self
            .services
            .iter()
            .all(|service| service.findings.is_some());
        if self.progress.step.is_some() && !has_findings {
            return stay;
        }

        let Evaluation {
            action,
            reason,
            worse_control,
            diagnosis,
            lacks_data,
            expected,
        } = self.evaluate_table(registry, rollout);
        let is_waiting = matches!(action, Action::Wait(_) | Action::Hold);
        let waits_for = is_waiting.then_some(&reason);
        self.diagnosis = diagnosis;
        self.progress.waits_for = waits_for.map(|reason| RolloutFinding {
            lacks_data,
            ..reason.render_wait(rollout)
        });
        self.progress.next_move = expected.map(|expected| expected.render(rollout));
        if let Some(reason) = self.end_of_monitoring(registry, rollout, waits_for) {
            return (Move::Finalize, reason);
        }

        // Restart a bake's timer while the service is degraded and the bake can't step back.
        // Otherwise the service could exceed the thresholds for the whole bake, and the bake would
        // pass after one healthy minute.
        let is_service_worse = self.any_signal_is(&[Classification::ServiceWorse]);
        if is_waiting && is_service_worse && rollout.phase == Phase::Baking {
            self.restart_bake();
        }

        // Operators are normally notified by the hold. If the canary starts failing while the
        // rollout is already paused or held, there is no new hold, so send a warning instead.
        if action == Action::Hold && self.has_worse_canary() {
            let is_news = self.mark_as_sent(RolloutCause::Analysis);
            if is_news && rollout.halt.is_some() {
                return (Move::Warn, reason);
            }
        }

        // A step that waits too long is held. Only count waiting time after the step's planned
        // duration has elapsed.
        let is_overdue = self.until_wait_counts(rollout, &reason) == Some(0);
        if is_waiting && is_overdue && !rollout.is_paused() {
            self.progress.waited_intervals += 1;
        }

        self.choose_move(rollout, (action, reason), worse_control)
    }

    /// Converts the decision table's action into a move, saving any state that later decisions
    /// need.
    fn choose_move(
        &mut self,
        rollout: &Rollout,
        (action, reason): ActionWithReason,
        worse_control: Option<Reason>,
    ) -> (Move, Reason) {
        match action {
            // Arm order matters: rolling back is the only move that a paused rollout can make.
            Action::RollBack => (Move::RollBack, reason),
            _ if rollout.is_paused() => (Move::Stay, Reason::default()),
            Action::StepBack => {
                self.record_step_back(rollout, &reason);
                (Move::StepBack, reason)
            }
            Action::TryRollBack => {
                self.record_trial(rollout, &reason);
                (Move::TryRollBack, reason.and(Clause::Trial))
            }
            Action::Return => {
                if let Some(problem) = &worse_control {
                    self.record_control_failure(rollout, problem);
                }
                (Move::Return, reason)
            }
            Action::Advance => self.pass_step(rollout),
            Action::Run | Action::Wait(_) | Action::Hold => {
                match self.control_warning(worse_control) {
                    Some(problem) => (Move::Warn, problem),
                    None => self.stay_at_step(rollout, (action, reason)),
                }
            }
        }
    }

    fn stay_at_step(
        &mut self,
        rollout: &Rollout,
        (action, reason): ActionWithReason,
    ) -> (Move, Reason) {
        match action {
            Action::Hold => (Move::Hold, reason),
            // Only release a hold once the windows are full. A new leader's empty windows look
            // healthy even if the problem persists.
            Action::Run if rollout.is_held() && self.has_full_windows(rollout) => {
                self.progress.waited_intervals = 0;
                (Move::Continue, Reason::default())
            }
            _ => (Move::Stay, Reason::default()),
        }
    }

    /// Returns the problem with a control, unless operators have already been warned.
    fn control_warning(&mut self, worse_control: Option<Reason>) -> Option<Reason> {
        let problem = worse_control.or_else(|| {
            let failure = self.incidents.control_failure.as_ref()?;
            let clause = Clause::Text(failure.message.clone());
            Some(Reason::new(Cause::ControlWorse, clause))
        })?;
        self.mark_as_sent(RolloutCause::ControlWorse)
            .then_some(problem)
    }

    /// Records a warning as sent, and returns whether it's the first with this cause.
    fn mark_as_sent(&mut self, warning: RolloutCause) -> bool {
        let is_first = !self.sent_warnings.contains(&warning);
        if is_first {
            self.sent_warnings.push(warning);
        }
        is_first
    }

    pub(super) fn has_worse_canary(&self) -> bool {
        self.classifications()
            .any(|classification| classification >= Classification::WorseUnderLoad)
    }

    /// Returns the intervals until waiting for `reason` starts to count toward a hold, or `None`
    /// while a low-traffic step is still collecting requests.
    fn until_wait_counts(&self, rollout: &Rollout, reason: &Reason) -> Option<u32> {
        let is_collecting = reason.cause == Cause::Analysis && self.is_collecting_requests(rollout);
        (!is_collecting).then(|| self.until_overdue(rollout))
    }

    fn evaluate_table(&self, registry: &Registry, rollout: &Rollout) -> Evaluation {
        let blocker = |action| find_blocker(registry, rollout, action);
        let has_control_capacity = rollout.canaries.iter().all(|canary| {
            let service = registry.service(&canary.service);
            service.is_some_and(|service| service.check_control(canary).is_ok())
        });

        let inputs = Inputs {
            rollout,
            step: self.step(rollout),
            services: self
                .services
                .iter()
                .flat_map(|service| &service.findings)
                .collect(),
            is_overdue: self.until_overdue(rollout) == 0,
            intervals_left: self.intervals_left(rollout),
            is_complete: self.is_step_complete(rollout),
            until_minute_of_data: self
                .until_observed(INTERVALS_PER_MINUTE)
                .min(LONG_WINDOW.saturating_sub(self.progress.elapsed_intervals)),
            awaits_callers: !self.has_started() && rollout.is_live(),
            dependency: self.dependency.suspect(),
            progress: &self.progress,
            incidents: &self.incidents,
            has_baseline: self.has_baseline(),
            has_control_capacity,
            is_fleet_too_small: registry.is_fleet_too_small(rollout),
            blocker: &blocker,
        };
        let (action, reason) = moves::decide(&inputs);

        let expected = reason.expected.or_else(|| match action {
            Action::Run if rollout.is_live() => Some(Expected::Advance(inputs.intervals_left)),
            Action::Run => Some(Expected::EndMonitoring(
                self.monitoring_intervals_left(rollout),
            )),
            Action::Hold | moves::WAIT_INDEFINITELY => Some(Expected::Nothing),
            Action::Wait(limit) => {
                let left = limit.saturating_sub(self.progress.waited_intervals);
                let until_counting = self.until_wait_counts(rollout, &reason);
                Some(inputs.expected_hold(reason.cause, until_counting.map(|first| first + left)))
            }
            _ => None,
        });
        Evaluation {
            action,
            worse_control: inputs.worse_control(),
            diagnosis: inputs.diagnosis(&reason),
            lacks_data: inputs.lacks_data(&reason),
            expected,
            reason,
        }
    }
}

/// Returns the reason the registry would reject `action`, if any.
fn find_blocker(registry: &Registry, rollout: &Rollout, action: Action) -> Option<Reason> {
    let rejection = match action {
        Action::Advance => return registry.check_next_step(rollout).err().map(Reason::from),
        Action::Return => {
            let step = rollout.return_target()?;
            return registry.check_step(rollout, step).err().map(Reason::from);
        }
        Action::StepBack => registry.check_step_back(rollout).err(),
        Action::RollBack | Action::TryRollBack | Action::Run | Action::Wait(_) | Action::Hold => {
            registry.check_roll_back(rollout).err()
        }
    };
    rejection
        .map(|rejection| Reason::new(Cause::ControlTooSmall, Clause::Text(rejection.to_string())))
}
