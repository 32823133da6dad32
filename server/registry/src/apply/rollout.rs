//! Applies rollout commands.
//!
//! Canary analysis runs on the leader, outside the state machine. Both the leader's decisions
//! (`transition`) and operator requests (`start`, `update`) arrive as commands. Each command
//! atomically updates the rollout and its services' weights. This file contains the handlers'
//! shared logic, and the checks that the leader runs before proposing a transition.

mod abandoned;
mod bake;
mod canary_in_view;
mod notifications;
mod other_changes;
mod phases;
mod restarts;
mod start;
mod transition;
mod update;

use std::sync::Arc;

use crate::apply::rollback::RollbackMode;
use crate::apply::shift::RoutePlan;
use crate::apply::{rollback, shift};
use crate::model::command::{Change, ServiceShift, Share, Target, Undo};
use crate::model::deploy::Analysis;
use crate::model::event::Event;
use crate::model::group::GroupState;
use crate::model::history::ChangeKind;
use crate::model::name::{GroupName, ServiceName};
use crate::model::outcome::{Outcome, Output, RouteUpdate};
use crate::model::policy::FallbackPolicy;
use crate::model::rejection::{Rejection, RolloutRejection};
use crate::model::revision::Position;
use crate::model::rollout::{Canary, Cause, Finding, Halt, Phase, Rollout, State, Verdict};
use crate::model::route::{BasisPoints, WHOLE};
use crate::model::state::Registry;

impl Registry {
    /// Checks whether a rollout can advance to its next step.
    ///
    /// # Errors
    ///
    /// Returns the reason the move would be rejected, which is usually insufficient capacity.
    pub fn check_next_step(&self, rollout: &Rollout) -> Result<(), Finding> {
        if rollout.phase == Phase::Baking {
            return Ok(());
        }
        self.check_step(rollout, rollout.next_step())
    }

    /// Like [`Self::check_next_step`], but for an arbitrary step.
    ///
    /// # Errors
    ///
    /// Returns the reason the move would be rejected.
    pub fn check_step(&self, rollout: &Rollout, step: u32) -> Result<(), Finding> {
        self.check_capacity(rollout, step)?;
        // If the canary already has more traffic than the step calls for, the excess moves to the
        // controls. Check that they have enough capacity.
        self.check_weights(rollout, step)
            .map_err(|rejection| Finding::new(Cause::ControlTooSmall, rejection.to_string()))
    }

    /// Checks a step's weights, using the same planning code that applies the step.
    ///
    /// If this check were more lenient, the leader would keep proposing a step that always gets
    /// rejected, and never report why.
    fn check_weights(&self, rollout: &Rollout, step: u32) -> Result<(), Rejection> {
        let change = rollout.checked_change(step, &Change::default());
        for canary in &rollout.canaries {
            self.plan_share(canary, rollout.plan.share(step), &change)
                .map_err(without_min_ready)?;
        }
        Ok(())
    }

    /// Checks whether the leader can roll back all of a rollout's canaries.
    ///
    /// Unlike a manual rollback, this never sends traffic to a control whose instances are all
    /// SUSPECT.
    ///
    /// # Errors
    ///
    /// Fails if a control is gone or has no ready instances.
    pub fn check_roll_back(&self, rollout: &Rollout) -> Result<(), Rejection> {
        for canary in &rollout.canaries {
            let planned = self.plan_roll_back(canary, RollbackMode::Guarded)?;
            if let Some(new) = planned.new {
                let (service, current) = self.service_and_route(&canary.service, None)?;
                rollback::check_ready(service, current, &new.route, planned.rolled_back.as_ref())?;
            }
        }
        Ok(())
    }

    /// Checks whether a rollout can step back, and returns the target step.
    ///
    /// # Errors
    ///
    /// Fails if there is no lower step, or if a control is unavailable or too small for it.
    pub fn check_step_back(&self, rollout: &Rollout) -> Result<u32, Rejection> {
        if !rollout.is_under_analysis() {
            return Err(RolloutRejection::Changed.into());
        }

        if rollout.has_all_traffic() && !self.has_controls_available(rollout) {
            return Err(RolloutRejection::ControlUnavailable.into());
        }

        let step = rollout
            .step_back_target()
            .ok_or(RolloutRejection::Changed)?;
        self.check_weights(rollout, step)?;
        Ok(step)
    }

    /// Returns whether traffic can still be shifted back to a completed rollout's controls.
    ///
    /// The controls must have instances, the policy must allow fallback, and this must be the
    /// latest rollout.
    pub fn has_controls_available(&self, rollout: &Rollout) -> bool {
        rollout.canaries.iter().all(|canary| {
            let Ok((service, route)) = self.service_and_route(&canary.service, None) else {
                return false;
            };

            let is_running = |name| {
                service.group(name).is_some_and(|group| {
                    group.instances > 0 && !group.retiring && group.rolled_back_by.is_none()
                })
            };
            let newest = self.rollouts.for_service(&canary.service).next();
            canary.controls.iter().all(is_running)
                && route.policy.fallback != FallbackPolicy::None
                && newest.is_some_and(|newest| newest.id == rollout.id)
        })
    }

    /// Sets the canaries' weights for `step`, and enters `phase`, which must be at that step.
    fn go_to_step(
        &mut self,
        at: Position,
        rollout: &mut Rollout,
        step: u32,
        phase: Phase,
        change: &Change,
    ) -> Result<Output<RouteUpdate>, Rejection> {
        let share = rollout.plan.share(step);
        let mut plans: Vec<_> = rollout
            .canaries
            .iter()
            .map(|canary| self.plan_share(canary, share, change))
            .collect::<Result<_, _>>()?;
        if phase.is_descending() {
            for new in plans.iter_mut().flat_map(|plan| &mut plan.new) {
                new.kind = ChangeKind::StepBack;
            }
        }

        let output = self.commit_plans(at, rollout, plans, change);
        rollout.enter(phase, Finding::default(), change);
        if rollout.is_live() {
            rollout.step_started_at = change.at;
        } else {
            rollout.has_shipped = true;
            rollout.awaits_teardown = rollout.plan.teardown_after_seconds.is_some();
            if rollout.plan.is_revert {
                self.mark_reverted(rollout, &output.outcome);
            }
        }
        Ok(output)
    }

    /// Marks the controls of a revert that has just completed as rolled back.
    fn mark_reverted(&mut self, rollout: &Rollout, update: &RouteUpdate) {
        for change in &update.changes {
            let canary = rollout.canary(&change.service);
            for name in canary.iter().flat_map(|canary| &canary.controls) {
                let service = self.service_mut(&change.service);
                if let Some(group) = service.and_then(|service| service.groups.get_mut(name)) {
                    group.rolled_back_by = Some(Arc::clone(change));
                }
            }
        }
    }

    /// Atomically rolls back every canary.
    fn roll_back(
        &mut self,
        at: Position,
        rollout: &mut Rollout,
        finding: Finding,
        change: &Change,
    ) -> Result<Output<RouteUpdate>, Rejection> {
        let plans = rollout
            .canaries
            .iter()
            .map(|canary| self.plan_roll_back(canary, RollbackMode::requested_by(change)))
            .collect::<Result<_, _>>()?;

        let output = self.commit_plans(at, rollout, plans, change);
        rollout.end(Verdict::RolledBack, finding, change);
        Ok(output)
    }

    /// Pauses, holds or releases a live rollout, and records any change in the history.
    fn set_halt(
        &mut self,
        at: Position,
        rollout: &mut Rollout,
        halt: Option<Halt>,
        finding: Finding,
        change: &Change,
    ) -> Output<RouteUpdate> {
        let mut output = self.unchanged_output(at);
        rollout.finding = finding;
        if halt != rollout.halt {
            rollout.halt = halt;
            rollout.changed_at = change.at;
            output.events = self.record_state(at, rollout, change);
        }
        output
    }

    /// Ends a bake without touching the weights, and records that in the history.
    fn end_bake(
        &mut self,
        at: Position,
        bake: &mut Rollout,
        verdict: Verdict,
        finding: Finding,
        change: &Change,
    ) -> Output<RouteUpdate> {
        let mut output = self.unchanged_output(at);
        bake.end(verdict, finding, change);
        output.events = self.record_state(at, bake, change);
        output
    }

    /// Records the rollout's state in each service's history.
    fn record_state(&mut self, at: Position, rollout: &Rollout, change: &Change) -> Vec<Event> {
        let mut events = Vec::new();
        for canary in &rollout.canaries {
            let Some(service) = self.service_mut(&canary.service) else {
                continue;
            };
            let subject = format!("{} {}", canary.group, rollout.describe_state());
            let entry = service.record_change(at.revision(), ChangeKind::Rollout, subject, change);
            events.extend(entry.map(Event::RouteChanged));
        }
        events
    }

    /// Stores the updated rollout and wraps it in an outcome.
    fn store_with_outcome(
        &mut self,
        at: Position,
        rollout: Rollout,
        output: Output<RouteUpdate>,
    ) -> Output {
        let rollout = self.store_rollout(at, rollout);
        output.map(|routed| Outcome::Rollout {
            rollout,
            joined: false,
            routed,
        })
    }

    /// Stores a rollout at a new revision, queuing a notification if one is due.
    fn store_rollout(&mut self, at: Position, mut rollout: Rollout) -> Arc<Rollout> {
        rollout.revision = at.revision();
        rollout.queue_transition_notification(self.rollouts.get(rollout.id).map(Arc::as_ref));

        let rollout = Arc::new(rollout);
        self.rollouts.store(Arc::clone(&rollout));
        for canary in &rollout.canaries {
            self.record_analysis(&rollout, canary);
        }
        rollout
    }

    /// Copies a rollout's outcome to the deploy record, if it's the deploy's latest analysis.
    fn record_analysis(&mut self, rollout: &Rollout, canary: &Canary) {
        let latest = self.latest_analysis(&canary.service, &canary.group);
        if canary.controls.is_empty() || latest.is_none_or(|latest| latest.id != rollout.id) {
            return;
        }

        let service = self.service_mut(&canary.service);
        let deploy = service.and_then(|service| service.deploy.as_mut());
        let Some(deploy) = deploy.filter(|deploy| deploy.release == canary.group) else {
            return;
        };

        deploy.driver = rollout.driver.or(deploy.driver);
        deploy.is_replaceable &= rollout.canaries.len() == 1;
        deploy.analysis = match (rollout.state(), rollout.finding.cause) {
            _ if rollout.is_live() => Analysis::Live,
            (State::RolledBack | State::TakenOver, _) => Analysis::Stopped,
            (_, Cause::Operator | Cause::NoData) => Analysis::Skipped,
            _ => Analysis::Passed,
        };
    }

    /// Returns a release's latest bake or rollout.
    ///
    /// Those from before the latest deploy are ignored, since they may have analyzed another build
    /// with the same name.
    fn latest_analysis(&self, name: &ServiceName, group: &GroupName) -> Option<&Arc<Rollout>> {
        let service = self.service(name)?;
        let created = service.group(group)?.created;
        let started = service.deploy().map_or(created, |deploy| deploy.started);

        self.rollouts.for_service(name).find(|rollout| {
            rollout
                .canary(name)
                .is_some_and(|canary| canary.group == *group)
                && rollout.id.max(rollout.route_revision) >= started
        })
    }

    /// Plans the weights that give a canary `share` basis points.
    fn plan_share(
        &self,
        canary: &Canary,
        share: u32,
        change: &Change,
    ) -> Result<RoutePlan, Rejection> {
        let (service, current) = self.service_and_route(&canary.service, None)?;
        let group = canary.group.clone();
        let target = match share {
            WHOLE => Target::SwitchTo(group),
            // When stepping back from 100%, the route no longer says how to divide traffic among
            // the controls. Use the proportions that a rollback would restore.
            _ if current.weights.only() == Some(&group) => {
                let earlier = self.plan_roll_back(canary, RollbackMode::Guarded)?.new;
                let share = BasisPoints::new(share)?;
                let weights = earlier
                    .and_then(|earlier| earlier.route.weights.with_share(&group, share))
                    .ok_or(RolloutRejection::Changed)?;
                Target::Weights(weights)
            }
            _ => {
                let share = Share::BasisPoints(BasisPoints::new(share)?);
                Target::Canary { group, share }
            }
        };

        let request = ServiceShift {
            service: canary.service.clone(),
            target,
            expected: None,
            min_ready: None,
            policy: None,
            rules: None,
        };

        // Set `redeploy` to skip the check that rejects rolled-back groups. The canary passed that
        // check when the rollout started, and any later rollback would have ended the rollout.
        let change = Change {
            redeploy: true,
            ..change.clone()
        };
        let mut planned = shift::plan(service, current, &request, &change)?;
        if current.weights.get(&canary.group) == 0 {
            planned.deployed.push(canary.group.clone());
        }
        Ok(planned)
    }

    pub(super) fn plan_roll_back(
        &self,
        canary: &Canary,
        mode: RollbackMode,
    ) -> Result<RoutePlan, Rejection> {
        let Ok((service, current)) = self.service_and_route(&canary.service, None) else {
            return Ok(RoutePlan::default());
        };

        match service.group_state(&canary.group) {
            None | Some(GroupState::Retiring) => Ok(RoutePlan::default()),
            // The canary has since been replaced, or hasn't been redeployed yet.
            Some(GroupState::Standby) => {
                let Canary { service, group, .. } = canary;
                let text = format!("{service} {group} receives no traffic, and remains on standby");
                Ok(RoutePlan {
                    warnings: vec![text.into()],
                    ..RoutePlan::default()
                })
            }
            Some(_) => {
                let undo = Undo::Group(Some(canary.group.clone()));
                rollback::plan(service, current, &undo, mode)
            }
        }
    }

    /// Commits `plans`, which must contain one plan per canary, in the same order.
    fn commit_plans(
        &mut self,
        at: Position,
        rollout: &mut Rollout,
        plans: Vec<RoutePlan>,
        change: &Change,
    ) -> Output<RouteUpdate> {
        let names: Vec<&ServiceName> = rollout
            .canaries
            .iter()
            .map(|canary| &canary.service)
            .collect();
        let output = self.commit(at, &names, plans, change);
        if !output.outcome.changes.is_empty() {
            rollout.route_revision = at.revision();
        }
        output
    }

    /// Returns the output for a command that doesn't change any routes.
    fn unchanged_output(&mut self, at: Position) -> Output<RouteUpdate> {
        self.commit(at, &[], Vec::new(), &Change::default())
    }

    /// Returns a canary's current weight in basis points.
    pub fn canary_weight(&self, canary: &Canary) -> u32 {
        let service = self.service(&canary.service);
        service.map_or(0, |service| service.weight(&canary.group))
    }
}

impl Rollout {
    /// Returns the change for moving to `step` after [`Registry::check_capacity`] has passed. For a
    /// revert, that check replaces the stricter one that a shift makes.
    fn checked_change(&self, step: u32, change: &Change) -> Change {
        Change {
            force: change.force || (self.plan.is_revert && Some(step) > self.step()),
            ..change.clone()
        }
    }
}

/// Returns the finding for an operator's action, such as "paused by ann (the database is slow)".
fn operator_finding(verb: &str, change: &Change) -> Finding {
    let mut message = verb.to_owned();
    let author = change.author.to_string();
    if !author.is_empty() {
        message += &format!(" by {author}");
    }
    if !change.reason.as_str().is_empty() {
        message += &format!(" ({})", change.reason);
    }
    Finding::new(Cause::Operator, message)
}

/// Converts [`Rejection::TooFewReady`] so that it doesn't suggest `min_ready`, which rollouts don't
/// support.
fn without_min_ready(rejection: Rejection) -> Rejection {
    match rejection {
        Rejection::TooFewReady(shortage) => {
            RolloutRejection::NotReady(format!("{shortage}. Start more instances")).into()
        }
        other => other,
    }
}
