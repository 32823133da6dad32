//! Changes a rollout together with the weights of its services. The commands are in `rollout/`.

mod bake;
mod canary_in_view;
mod notifications;
mod other_changes;
mod restarts;
mod start;
mod transition;
mod update;

use std::sync::Arc;

use crate::apply::shift::RoutePlan;
use crate::apply::{rollback, shift};
use crate::model::command::{Change, RollbackTarget, ServiceShift, Share, Target, Undo};
use crate::model::event::Event;
use crate::model::history::ChangeKind;
use crate::model::name::ServiceName;
use crate::model::outcome::{Outcome, Output, RouteUpdate};
use crate::model::policy::FallbackPolicy;
use crate::model::rejection::{Rejection, RolloutRejection};
use crate::model::revision::Position;
use crate::model::rollout::{Canary, Cause, Finding, Rollout, State};
use crate::model::route::{BasisPoints, WHOLE};
use crate::model::state::Registry;

impl Registry {
    /// Checks that the leader can make the next step of a rollout now.
    ///
    /// # Errors
    /// The reason for which the move would be refused. Usually a group is too small.
    pub fn check_next_step(&self, rollout: &Rollout) -> Result<(), Finding> {
        if rollout.is_at_starting_share() {
            return Ok(());
        }
        self.check_step(rollout, rollout.next_step())
    }

    /// As [`Self::check_next_step`], for the step with this index.
    ///
    /// # Errors
    /// The reason for which the move would be refused.
    pub fn check_step(&self, rollout: &Rollout, step: u32) -> Result<(), Finding> {
        self.check_capacity(rollout, step)?;
        // A canary can have more calls than its first step gives it. The controls then gain weight
        // in that step, and the plan of the weights is refused if they are too small for it.
        self.check_weights(rollout, step)
            .map_err(|rejection| Finding::new(Cause::ControlTooSmall, rejection.to_string()))
    }

    /// Plans the weights of a step as the move does. If a check allowed more than the move, the
    /// leader would repeat a refused move for ever, and the rollout would show no reason.
    fn check_weights(&self, rollout: &Rollout, step: u32) -> Result<(), Rejection> {
        for canary in &rollout.canaries {
            self.plan_share(canary, rollout.plan.share(step), &Change::default())
                .map_err(without_min_ready)?;
        }
        Ok(())
    }

    /// Checks that the leader can roll back all canaries of a rollout now. Unlike an operator, the
    /// leader does not give calls to a control whose instances are all SUSPECT.
    ///
    /// # Errors
    /// A control has no ready instance, or is gone.
    pub fn check_roll_back(&self, rollout: &Rollout) -> Result<(), Rejection> {
        for canary in &rollout.canaries {
            let planned = self.plan_roll_back(canary, false)?;
            if let Some(new) = planned.new {
                let (service, current) = self.current(&canary.service, None)?;
                rollback::check_ready(service, current, &new.route, &planned.rolled_back)?;
            }
        }
        Ok(())
    }

    /// Checks that a rollout can step back. Returns the step to which that leads.
    ///
    /// # Errors
    /// There is no step to go back to, or a control has too little ready capacity for that step.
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

    /// Whether the controls of a rollout that is done may get calls again: they have instances, the
    /// policy allows a fallback, and no newer rollout has started.
    pub fn has_controls_available(&self, rollout: &Rollout) -> bool {
        rollout.canaries.iter().all(|canary| {
            let Ok((service, route)) = self.current(&canary.service, None) else {
                return false;
            };

            let runs = |name| {
                service
                    .group(name)
                    .is_some_and(|group| group.instances > 0 && !group.retiring)
            };
            let newest = self.rollouts.for_service(&canary.service).next();
            canary.controls.iter().all(runs)
                && route.policy.fallback != FallbackPolicy::None
                && newest.is_some_and(|newest| newest.id == rollout.id)
        })
    }

    /// Gives the canaries the share of a step. After the last step, the rollout is done.
    fn go_to_step(
        &mut self,
        at: Position,
        rollout: &mut Rollout,
        step: u32,
        change: &Change,
    ) -> Result<Output<RouteUpdate>, Rejection> {
        let share = rollout.plan.share(step);
        let plans = rollout
            .canaries
            .iter()
            .map(|canary| self.plan_share(canary, share, change))
            .collect::<Result<_, _>>()?;

        // This is the first step. The controls still have all their calls, so their capacity now is
        // what later steps compare with.
        if rollout.step.is_none() {
            for canary in &mut rollout.canaries {
                canary.control_capacity = self.control_capacity(canary);
                self.make_newest(canary);
            }
        }

        let output = self.commit_plans(at, rollout, plans, change);

        rollout.resumed_from = Cause::None;
        rollout.stepped_back_from = match rollout.position() {
            // After several steps back, a return leads to the position before the first of them.
            Some(from) if from > step => rollout.stepped_back_from.or(Some(from)),
            _ => None,
        };

        if step as usize >= rollout.plan.steps.len() {
            rollout.has_shipped = true;
            rollout.awaits_teardown = rollout.plan.teardown_after_seconds.is_some();
            rollout.enter(State::Completed, Finding::default(), change);
        } else {
            rollout.enter(State::Progressing, Finding::default(), change);
            rollout.step = Some(step);
            rollout.step_started_at = change.at;
        }
        Ok(output)
    }

    /// Takes all calls from all canaries, or changes nothing.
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
            .map(|canary| self.plan_roll_back(canary, change.force))
            .collect::<Result<_, _>>()?;

        let output = self.commit_plans(at, rollout, plans, change);
        rollout.enter(State::RolledBack, finding, change);
        Ok(output)
    }

    /// Changes the state but not the weights. The history of each service gets an entry.
    fn set_state(
        &mut self,
        at: Position,
        rollout: &mut Rollout,
        state: State,
        finding: Finding,
        change: &Change,
    ) -> Output<RouteUpdate> {
        let mut output = self.no_change(at);
        if state == rollout.state {
            rollout.finding = finding;
        } else {
            rollout.enter(state, finding, change);
            output.events = self.record_state(at, rollout, change);
        }
        output
    }

    /// Adds the state of a rollout to the history of each of its services.
    fn record_state(&mut self, at: Position, rollout: &Rollout, change: &Change) -> Vec<Event> {
        let note = |canary: &Canary| {
            let service = self.service_mut(&canary.service)?;
            let subject = format!("{} {}", canary.group, rollout.state);
            service.record_change(at.revision(), ChangeKind::Rollout, subject, change)
        };
        let notes = rollout.canaries.iter().filter_map(note);
        notes.map(Event::RouteChanged).collect()
    }

    /// Stores a changed rollout, and returns it as the outcome.
    fn finish(&mut self, at: Position, rollout: Rollout, output: Output<RouteUpdate>) -> Output {
        let rollout = self.store(at, rollout);
        output.map(|routed| Outcome::Rollout {
            rollout,
            joined: false,
            routed,
        })
    }

    /// Stores a rollout at a new revision, with the notifications about its change.
    fn store(&mut self, at: Position, mut rollout: Rollout) -> Arc<Rollout> {
        rollout.revision = at.revision();
        rollout.notify(self.rollouts.get(rollout.id).map(Arc::as_ref));

        let rollout = Arc::new(rollout);
        self.rollouts.store(Arc::clone(&rollout));
        rollout
    }

    /// Gives a canary the highest release number of its service. A canary counts as newer than its
    /// controls, also if it was shipped before them.
    fn make_newest(&mut self, canary: &Canary) {
        if let Some(service) = self.service_mut(&canary.service) {
            let number = service.next_release_number();
            if let Some(group) = service.groups.get_mut(&canary.group) {
                group.release_number = number;
            }
        }
    }

    /// Plans the weights that give a canary `share`, in parts per 10,000.
    fn plan_share(
        &self,
        canary: &Canary,
        share: u32,
        change: &Change,
    ) -> Result<RoutePlan, Rejection> {
        let (service, current) = self.current(&canary.service, None)?;
        let group = canary.group.clone();
        let target = match share {
            WHOLE => Target::SwitchTo(group),
            // The canary has all calls, so the controls have no weights that could be scaled. They
            // share the rest in the proportion that a rollback would give them.
            _ if current.weights.only() == Some(&group) => {
                let earlier = self.plan_roll_back(canary, false)?.new;
                let share = BasisPoints::new(share)?;
                let weights = earlier
                    .and_then(|earlier| earlier.route.weights.with_share(&group, share))
                    .ok_or(RolloutRejection::Changed)?;
                Target::Weights(weights)
            }
            _ => {
                let share = Share::BasisPoints(BasisPoints::new(share)?);
                Target::Canary {
                    group,
                    share,
                    replace: false,
                }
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

        // A shift refuses a group that was rolled back, unless it is a retry. That check is not
        // needed here: the start of the rollout has checked earlier rollbacks of the group, and a
        // later rollback ends the rollout.
        let change = Change {
            retry: true,
            ..change.clone()
        };
        let mut planned = shift::plan(service, current, &request, &change)?;

        // A step back from 100% is a partial rollback. Recorded as a shift, it would look like a
        // deploy of the controls, and a later `trimtab rollback` would try to undo that instead.
        if let (Target::Weights(_), Some(new)) = (&request.target, &mut planned.new) {
            new.kind = ChangeKind::Rollback;
        }
        Ok(planned)
    }

    /// Plans the rollback of one canary.
    fn plan_roll_back(&self, canary: &Canary, force: bool) -> Result<RoutePlan, Rejection> {
        let request = RollbackTarget {
            service: canary.service.clone(),
            undo: Undo::Group(Some(canary.group.clone())),
            expected: None,
        };
        match self.current(&canary.service, None) {
            Ok((service, current)) if service.group(&canary.group).is_some() => {
                rollback::plan(service, current, &request, force)
            }
            // A group that is gone has no calls, so there is nothing to take back.
            _ => Ok(RoutePlan::default()),
        }
    }

    /// Applies one plan for each canary.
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

    /// The result of a command that changes no route.
    fn no_change(&mut self, at: Position) -> Output<RouteUpdate> {
        self.commit(at, &[], Vec::new(), &Change::default())
    }

    fn control_capacity(&self, canary: &Canary) -> u64 {
        let service = self.service(&canary.service);
        service.map_or(0, |service| service.capacity_of(&canary.controls))
    }

    /// The current weight of a canary, in parts per 10,000.
    pub fn canary_weight(&self, canary: &Canary) -> u32 {
        let service = self.service(&canary.service);
        service.map_or(0, |service| service.weight(&canary.group))
    }
}

impl Rollout {
    /// Sets a new state, and clears the fields that applied only to the old one.
    fn enter(&mut self, state: State, finding: Finding, change: &Change) {
        if self.state == State::Completed {
            // The canaries had all calls, which is the position after the last step. `step` must
            // record that, because the state will no longer show it.
            self.step = Some(self.plan.steps.len() as u32);
        }

        self.state = state;
        self.finding = finding;
        self.changed_at = change.at;

        self.can_step_back = false;
        if !self.is_live() {
            self.stepped_back_from = None;
        }
        self.awaits_teardown &= state == State::Completed;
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

/// Rewords [`Rejection::TooFewReady`]. It suggests `min_ready`, which a rollout does not have.
fn without_min_ready(rejection: Rejection) -> Rejection {
    match rejection {
        Rejection::TooFewReady(shortage) => {
            RolloutRejection::NotReady(format!("{shortage}. Start more instances")).into()
        }
        other => other,
    }
}
