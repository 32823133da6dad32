//! Handles operator requests to pause, resume, promote or abort a rollout.

use std::sync::Arc;

use crate::apply::rollout::{operator_finding, without_min_ready};
use crate::model::command::{Change, UpdateRollout};
use crate::model::name::ServiceName;
use crate::model::notice::{NextStep, Verb};
use crate::model::outcome::{Outcome, Output, RouteUpdate};
use crate::model::rejection::{Rejection, RolloutRejection, percent};
use crate::model::request_record::{Operation, RequestRecord};
use crate::model::revision::{Position, Revision};
use crate::model::rollout::{Action, Canary, Cause, Finding, Halt, Phase, Rollout, State, Verdict};
use crate::model::route::format_weights;
use crate::model::state::Registry;

impl Registry {
    pub(crate) fn update_rollout(
        &mut self,
        at: Position,
        request: &UpdateRollout,
    ) -> Result<Output, Rejection> {
        let operations = [(&request.service, Operation::UpdateRollout(request.action))];
        let replay = |registry: &Self, earlier: &RequestRecord| {
            let rollout = registry.rollout_at(&request.service, earlier.revision)?;
            check_group(&rollout, request)?;

            let names = rollout.canaries.iter().map(|canary| &canary.service);
            let routed = registry.replay_route_update(&names.collect::<Vec<_>>(), earlier);
            Ok(Outcome::Rollout {
                rollout,
                joined: false,
                routed,
            })
        };

        self.execute_once(at, &request.change, &operations, replay, |registry| {
            let newest = registry.rollout_at(&request.service, at.revision())?;
            registry.check_release(&newest, request)?;
            check_conditions(&newest, request)?;

            let mut rollout = Rollout::clone(&newest);
            let output = registry.apply_action(at, &mut rollout, request)?;
            Ok(registry.store_with_outcome(at, rollout, output))
        })
    }

    /// Checks that `request` refers to this rollout's release.
    ///
    /// # Errors
    ///
    /// Fails if the request specifies a different group, or aborts a finished rollout without
    /// specifying the release.
    pub fn check_release(
        &self,
        rollout: &Rollout,
        request: &UpdateRollout,
    ) -> Result<(), RolloutRejection> {
        let canary = check_group(rollout, request)?;

        let is_named = request.group.is_some() || request.expected_id.is_some();
        // Aborting a rolled-back rollout is a harmless duplicate, but only if the route hasn't
        // changed since. If it has, the operator may be trying to undo that later change.
        let is_duplicate = self.was_just_rolled_back(rollout, &request.service);
        if request.action != Action::Abort || is_named || rollout.is_live() || is_duplicate {
            return Ok(());
        }

        let route = self
            .service(&request.service)
            .and_then(|service| service.route());
        Err(RolloutRejection::NoneLive {
            service: request.service.clone(),
            canary: canary.group.clone(),
            weights: route
                .map(|route| format_weights(&route.weights))
                .unwrap_or_default(),
        })
    }

    /// Returns a service's latest rollout as of `revision`.
    pub(super) fn rollout_at(
        &self,
        service: &ServiceName,
        revision: Revision,
    ) -> Result<Arc<Rollout>, Rejection> {
        let mut rollouts = self.rollouts.for_service(service);
        match rollouts.find(|rollout| rollout.id <= revision) {
            Some(rollout) => Ok(Arc::clone(rollout)),
            None if self.service(service).is_none() => Err(self.missing_route(service).into()),
            None => Err(RolloutRejection::NoRollout(service.clone()).into()),
        }
    }

    /// Applies an operator's action if the rollout's state allows it.
    fn apply_action(
        &mut self,
        at: Position,
        rollout: &mut Rollout,
        request: &UpdateRollout,
    ) -> Result<Output<RouteUpdate>, Rejection> {
        let change = &request.change;
        match (request.action, rollout.state()) {
            (Action::Abort, State::RolledBack)
            | (Action::Resume, State::Starting | State::Progressing) => {
                Ok(self.unchanged_output(at))
            }
            (Action::PromoteAll, State::Completed) if self.is_in_effect(rollout) => {
                rollout.stop_monitoring();
                Ok(self.unchanged_output(at))
            }
            (Action::Abort, _) if rollout.is_live() || self.is_in_effect(rollout) => {
                self.roll_back(at, rollout, operator_finding("aborted", change), change)
            }
            (Action::Pause, _) if rollout.is_live() => {
                let finding = operator_finding("paused", change);
                Ok(self.set_halt(at, rollout, Some(Halt::Paused), finding, change))
            }
            (Action::Resume, State::Paused) => {
                if let Phase::Climbing(climb) = &mut rollout.phase
                    && matches!(rollout.finding.cause, Cause::Check | Cause::PauseAt)
                {
                    climb.resumed_from = rollout.finding.cause;
                }
                Ok(self.set_halt(at, rollout, None, Finding::default(), change))
            }
            (Action::Promote, _) if rollout.phase == Phase::Baking => {
                let finding = operator_finding("promoted without a verdict", change);
                Ok(self.end_bake(at, rollout, Verdict::Passed, finding, change))
            }
            (Action::Promote, _) if rollout.is_live() => {
                self.promote(at, rollout, rollout.next_step(), change)
            }
            (Action::PromoteAll, _) if rollout.is_live() => {
                self.promote(at, rollout, rollout.plan.end(), change)
            }
            _ => Err(wrong_state(rollout, &request.service).into()),
        }
    }

    /// Advances to `step` without waiting for a verdict.
    fn promote(
        &mut self,
        at: Position,
        rollout: &mut Rollout,
        step: u32,
        change: &Change,
    ) -> Result<Output<RouteUpdate>, Rejection> {
        let percent_before = percent(rollout.share());

        // Record that the operator has overridden the analysis finding. Otherwise, the leader would
        // immediately step back again.
        let cause = rollout.finding.cause;
        let was_stopped = rollout.is_held() || rollout.phase.detour().is_some();
        let can_overrule = matches!(
            cause,
            Cause::ServiceWorse | Cause::CanarySuspected | Cause::WorseForCaller
        );
        if was_stopped && can_overrule && !rollout.overruled.contains(&cause) {
            rollout.overruled.push(cause);
        }

        let phase = rollout.advanced_to(step);
        let output = self
            .go_to_step(at, rollout, step, phase, change)
            .map_err(without_min_ready)?;
        if !rollout.is_live() {
            let verb = format!("promoted from {percent_before}% to 100% without a verdict");
            rollout.finding = operator_finding(&verb, change);
        }
        Ok(output)
    }

    /// Returns whether any of a finished rollout's canaries still has traffic, and none of its
    /// services has a live rollout.
    fn is_in_effect(&self, rollout: &Rollout) -> bool {
        let has_no_live_rollout = |canary: &Canary| self.rollouts.live(&canary.service).is_none();
        let has_weight = |canary| self.canary_weight(canary) > 0;
        rollout.canaries.iter().all(has_no_live_rollout) && rollout.canaries.iter().any(has_weight)
    }
}

/// Returns the service's canary, failing if the request specifies a different group.
fn check_group<'a>(
    rollout: &'a Rollout,
    request: &UpdateRollout,
) -> Result<&'a Canary, RolloutRejection> {
    let canary = rollout
        .canary(&request.service)
        .ok_or(RolloutRejection::Unknown(rollout.id))?;
    match &request.group {
        Some(requested) if *requested != canary.group => Err(RolloutRejection::OtherCanary {
            service: request.service.clone(),
            canary: canary.group.clone(),
            requested: requested.clone(),
        }),
        _ => Ok(canary),
    }
}

/// Checks the request's `expected_id` and `checked_step` preconditions.
fn check_conditions(rollout: &Rollout, request: &UpdateRollout) -> Result<(), RolloutRejection> {
    let is_checked = |step| rollout.awaits_check() && rollout.step() == Some(step);
    let is_expected = request.expected_id.is_none_or(|id| id == rollout.id);
    if is_expected && request.checked_step.is_none_or(is_checked) {
        Ok(())
    } else {
        Err(RolloutRejection::Changed)
    }
}

/// Builds the rejection for an action that isn't allowed in the current state.
fn wrong_state(rollout: &Rollout, service: &ServiceName) -> RolloutRejection {
    let Some(canary) = rollout.canary(service) else {
        return RolloutRejection::Unknown(rollout.id);
    };

    let next_step = match rollout.state() {
        State::Held => {
            let reason = &rollout.finding.message();
            let purpose = format!(
                "Only a paused rollout can be resumed, and this one is held: {reason}. To \
                 advance anyway"
            );
            NextStep::new(purpose, Verb::Promote)
        }
        State::Completed if rollout.phase == Phase::Monitoring => {
            NextStep::new("To keep it from stepping back", Verb::PromoteAll)
        }
        _ => NextStep::new("To see the weights", Verb::Status),
    };

    RolloutRejection::WrongState {
        service: service.clone(),
        canary: canary.group.clone(),
        state: rollout.state().to_string(),
        next_step: Box::new(next_step.service(service).target(&canary.group)),
    }
}
