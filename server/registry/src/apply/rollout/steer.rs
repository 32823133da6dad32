//! An operator pauses, resumes, promotes or aborts a rollout.

use std::sync::Arc;

use crate::apply::rollout::{by_operator, without_min_ready};
use crate::model::answered_request::{AnsweredRequest, Asked};
use crate::model::command::{Change, UpdateRollout};
use crate::model::name::ServiceName;
use crate::model::notice::{NextStep, Verb};
use crate::model::outcome::{Done, Outcome, Routed};
use crate::model::rejection::{Rejection, RolloutRefusal, percent};
use crate::model::revision::{Position, Revision};
use crate::model::rollout::{Action, Canary, Cause, Finding, Rollout, State};
use crate::model::route::shares;
use crate::model::state::Registry;

impl Registry {
    pub(crate) fn update_rollout(
        &mut self,
        at: Position,
        asked: &UpdateRollout,
    ) -> Result<Done, Rejection> {
        let request = [(&asked.service, Asked::UpdateRollout(asked.action))];
        let repeat = |registry: &Self, earlier: &AnsweredRequest| {
            let rollout = registry.rollout_at(&asked.service, earlier.revision)?;
            check_group(&rollout, asked)?;

            let names = rollout.canaries.iter().map(|canary| &canary.service);
            let routed = registry.repeated(&names.collect::<Vec<_>>(), earlier);
            Ok(Outcome::Rollout {
                rollout,
                joined: false,
                routed,
            })
        };

        self.answer_once(at, &asked.change, &request, repeat, |registry| {
            let newest = registry.rollout_at(&asked.service, at.revision())?;
            registry.check_release(&newest, asked)?;
            check_conditions(&newest, asked)?;

            let mut rollout = Rollout::clone(&newest);
            let done = registry.steer(at, &mut rollout, asked)?;
            if let Some(output) = &asked.check_output {
                rollout.check_output.clone_from(output);
            }
            Ok(registry.finish(at, rollout, done))
        })
    }

    /// Checks that a request means the release of this rollout.
    ///
    /// # Errors
    /// The request names another group. Or it is an abort that names no release, and the rollout
    /// has ended.
    pub fn check_release(
        &self,
        rollout: &Rollout,
        asked: &UpdateRollout,
    ) -> Result<(), RolloutRefusal> {
        let canary = check_group(rollout, asked)?;

        let is_named = asked.group.is_some() || asked.expected_id.is_some();
        // An abort of a rollout that is rolled back counts as a repetition, but only until the
        // route changes again. After that, the operator may mean the later change.
        let is_repeated = rollout.state == State::RolledBack
            && self.newest_route([&asked.service]) <= rollout.route_revision.max(rollout.id);
        if asked.action != Action::Abort || is_named || rollout.is_live() || is_repeated {
            return Ok(());
        }

        let route = self
            .service(&asked.service)
            .and_then(|service| service.route());
        Err(RolloutRefusal::NoneLive {
            service: asked.service.clone(),
            canary: canary.group.clone(),
            weights: route
                .map(|route| shares(&route.weights))
                .unwrap_or_default(),
        })
    }

    /// The newest rollout that a service had at a revision.
    pub(super) fn rollout_at(
        &self,
        service: &ServiceName,
        revision: Revision,
    ) -> Result<Arc<Rollout>, Rejection> {
        let mut rollouts = self.rollouts.of_service(service);
        match rollouts.find(|rollout| rollout.id <= revision) {
            Some(rollout) => Ok(Arc::clone(rollout)),
            None if self.service(service).is_none() => Err(self.missing_route(service).into()),
            None => Err(RolloutRefusal::NoneOfService(service.clone()).into()),
        }
    }

    /// Carries out an operator's action, if the state of the rollout allows it.
    fn steer(
        &mut self,
        at: Position,
        rollout: &mut Rollout,
        asked: &UpdateRollout,
    ) -> Result<Done<Routed>, Rejection> {
        let change = &asked.change;
        match (asked.action, rollout.state) {
            (Action::Abort, State::RolledBack)
            | (Action::Resume, State::Starting | State::Progressing) => Ok(self.no_change(at)),
            (Action::PromoteAll, State::Completed) if self.is_in_effect(rollout) => {
                rollout.can_step_back = false;
                Ok(self.no_change(at))
            }
            (Action::Abort, _) if rollout.is_live() || self.is_in_effect(rollout) => {
                self.roll_back(at, rollout, by_operator("aborted", change), change)
            }
            (Action::Pause, _) if rollout.is_live() => {
                let finding = by_operator("paused", change);
                Ok(self.set_state(at, rollout, State::Paused, finding, change))
            }
            (Action::Resume, State::Paused) => {
                if matches!(rollout.finding.cause, Cause::Check | Cause::PauseAt) {
                    rollout.resumed_from = rollout.finding.cause;
                }
                let state = rollout.running_state();
                Ok(self.set_state(at, rollout, state, Finding::default(), change))
            }
            (Action::Promote, _) if rollout.is_live() && rollout.is_at_starting_share() => {
                let finding = by_operator("promoted without a verdict", change);
                Ok(self.set_state(at, rollout, State::Passed, finding, change))
            }
            (Action::Promote, _) if rollout.is_live() => {
                self.promote(at, rollout, rollout.next_step(), change)
            }
            (Action::PromoteAll, _) if rollout.is_live() => {
                self.promote(at, rollout, rollout.plan.steps.len() as u32, change)
            }
            _ => Err(wrong_state(rollout, &asked.service).into()),
        }
    }

    /// Goes to `step` without waiting for a verdict.
    fn promote(
        &mut self,
        at: Position,
        rollout: &mut Rollout,
        step: u32,
        change: &Change,
    ) -> Result<Done<Routed>, Rejection> {
        let percent_before = percent(rollout.share());

        // A promotion overrules the finding. Otherwise the leader would undo it at once.
        if rollout.state == State::Held || rollout.stepped_back_from.is_some() {
            rollout.is_service_overruled |= rollout.finding.cause == Cause::ServiceWorse;
            rollout.is_suspicion_overruled |= rollout.finding.cause == Cause::CanarySuspected;
        }

        let done = self
            .go_to_step(at, rollout, step, change)
            .map_err(without_min_ready)?;
        if rollout.state == State::Completed {
            let verb = format!("promoted from {percent_before}% to all calls, without a verdict,");
            rollout.finding = by_operator(&verb, change);
        }
        Ok(done)
    }

    /// Whether a canary of an ended rollout still has calls, and none of its services has a live
    /// rollout.
    fn is_in_effect(&self, rollout: &Rollout) -> bool {
        let is_free = |canary: &Canary| self.rollouts.live(&canary.service).is_none();
        let has_weight = |canary| self.canary_weight(canary) > 0;
        rollout.canaries.iter().all(is_free) && rollout.canaries.iter().any(has_weight)
    }
}

/// Returns the canary of the service, unless the request names another group.
fn check_group<'a>(
    rollout: &'a Rollout,
    asked: &UpdateRollout,
) -> Result<&'a Canary, RolloutRefusal> {
    let canary = rollout
        .canary(&asked.service)
        .ok_or(RolloutRefusal::Unknown(rollout.id))?;
    match &asked.group {
        Some(named) if *named != canary.group => Err(RolloutRefusal::OtherCanary {
            service: asked.service.clone(),
            canary: canary.group.clone(),
            named: named.clone(),
        }),
        _ => Ok(canary),
    }
}

/// Refuses a request that expects another rollout, or a check for which the rollout does not wait.
fn check_conditions(rollout: &Rollout, asked: &UpdateRollout) -> Result<(), RolloutRefusal> {
    let awaits_check = rollout.state == State::Paused && rollout.finding.cause == Cause::Check;
    let is_checked = |step| awaits_check && rollout.step == Some(step);
    let is_expected = asked.expected_id.is_none_or(|id| id == rollout.id);
    if is_expected && asked.checked_step.is_none_or(is_checked) {
        Ok(())
    } else {
        Err(RolloutRefusal::Changed)
    }
}

/// The refusal of an action that the state of the rollout does not allow, with a command to use
/// instead.
fn wrong_state(rollout: &Rollout, service: &ServiceName) -> RolloutRefusal {
    let Some(canary) = rollout.canary(service) else {
        return RolloutRefusal::Unknown(rollout.id);
    };

    let next_step = match rollout.state {
        State::Held => {
            let reason = &rollout.finding.message;
            let purpose = format!("It is not paused: {reason}. To make the next step anyway");
            NextStep::new(purpose, Verb::Promote)
        }
        State::RolledBack => NextStep::new("To try again", Verb::RetryRollout),
        State::Completed if rollout.can_step_back => {
            NextStep::new("To prevent a step back", Verb::PromoteAll)
        }
        _ => NextStep::new("To see the weights", Verb::Status),
    };

    RolloutRefusal::WrongState {
        service: service.clone(),
        canary: canary.group.clone(),
        state: rollout.state.to_string(),
        next_step: Box::new(next_step.service(service).target(&canary.group)),
    }
}
