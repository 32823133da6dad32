//! Keeps rollouts consistent with route changes made by other commands.

use std::sync::Arc;

use crate::apply::rollback::RollbackMode;
use crate::apply::rollout::operator_finding;
use crate::model::command::{Change, Rollback, RollbackTarget, Shift, Target, Undo};
use crate::model::event::Event;
use crate::model::history::RouteChange;
use crate::model::name::ServiceName;
use crate::model::notice::{NextStep, Notice, Verb};
use crate::model::outcome::{Output, RouteUpdate};
use crate::model::rejection::percent;
use crate::model::revision::Position;
use crate::model::rollout::{Canary, Cause, Finding, Halt, Phase, Rollout, State, Verdict};
use crate::model::route::format_weights;
use crate::model::state::Registry;

impl Registry {
    /// Returns the canary of the rollout that a rollback refers to, if any.
    ///
    /// This matters before the rollout's first step, when the latest deploy is still the previous
    /// release. A canary that was already rolled back remains the target until the route next
    /// changes, so that repeating the command doesn't roll back that release too.
    pub(crate) fn targeted_canary(&self, request: &RollbackTarget) -> Option<&Canary> {
        let rollout = self.rollouts.for_service(&request.service).next()?;
        let canary = rollout.canary(&request.service)?;

        let is_targeted = match &request.undo {
            // A bake that started after a return doesn't settle which release is at fault.
            Undo::Group(None) if rollout.is_live() => {
                let deploy = self.service(&request.service)?.deploy();
                !deploy.is_some_and(|deploy| {
                    deploy.release == canary.group && deploy.returned_from.is_some()
                })
            }
            Undo::Group(None) => self.was_just_rolled_back(rollout, &request.service),
            Undo::Group(Some(group)) => rollout.is_live() && *group == canary.group,
            Undo::Since(_) => false,
        };
        is_targeted.then_some(canary)
    }

    /// Returns whether `rollout` was rolled back, and nothing has happened to the route since.
    pub(super) fn was_just_rolled_back(&self, rollout: &Rollout, name: &ServiceName) -> bool {
        // A deploy that replaces the canary starts at the same revision as the rollback.
        let deploy = self.service(name).and_then(|service| service.deploy());
        let ended = rollout.route_revision.max(rollout.id);
        rollout.state() == State::RolledBack
            && self.newest_route_revision([name]) <= ended
            && deploy.is_none_or(|deploy| deploy.started < ended)
    }

    /// Ends any rollout whose canary an operator just rolled back.
    ///
    /// The rollout's other services are rolled back on a best-effort basis, with failures reported
    /// as warnings.
    pub(crate) fn end_rolled_back(
        &mut self,
        at: Position,
        request: &Rollback,
        output: &mut Output<RouteUpdate>,
    ) {
        let change = &request.change;
        for target in &request.targets {
            let Some(mut rollout) = self.rollout_undone_by(target) else {
                let warnings = self.remaining_canary_warnings(at, target, &output.outcome);
                output.outcome.warnings.extend(warnings);
                continue;
            };

            let is_named = |canary: &&Canary| {
                request
                    .targets
                    .iter()
                    .any(|target| target.service == canary.service)
            };
            for canary in rollout.canaries.iter().filter(|canary| !is_named(canary)) {
                match self.plan_roll_back(canary, RollbackMode::requested_by(change)) {
                    Ok(plan) => {
                        output.append(self.commit(at, &[&canary.service], vec![plan], change))
                    }
                    Err(rejection) => output.outcome.warnings.push(Notice::from(&rejection)),
                }
            }
            if !output.outcome.changes.is_empty() {
                rollout.route_revision = at.revision();
            }

            let finding = operator_finding("rolled back", change);
            let warnings = &mut output.outcome.warnings;
            warnings.push(format!("this ends the {} of {}", rollout.noun(), target.service).into());
            warnings.extend(self.unanalyzed_canary_warnings(&rollout));

            let has_traffic = |canary: &Canary| self.canary_weight(canary) > 0;
            let verdict = if rollout.canaries.iter().any(has_traffic) {
                Verdict::TakenOver
            } else {
                Verdict::RolledBack
            };
            self.end_rollout(at, rollout, verdict, finding, change);
        }
    }

    /// Returns a warning for each canary that still has traffic after a rollback. This can happen
    /// when the rollback interrupts a live rollout or undoes only part of a completed rollout.
    fn remaining_canary_warnings(
        &self,
        at: Position,
        target: &RollbackTarget,
        routed: &RouteUpdate,
    ) -> Vec<Notice> {
        if !changes_weights(routed, &target.service) {
            return Vec::new();
        }
        let Some(rollout) = self.rollouts.for_service(&target.service).next() else {
            return Vec::new();
        };

        let canary = rollout.canary(&target.service);
        let is_undone = rollout.state() == State::Completed
            && canary.is_some_and(|canary| self.is_rolled_back(canary));
        // Avoid duplicate warnings if this command has already updated the rollout.
        if (rollout.is_live() || is_undone) && rollout.revision != at.revision() {
            self.unanalyzed_canary_warnings(rollout)
        } else {
            Vec::new()
        }
    }

    /// Returns the live rollout whose canary this rollback reverted, if any.
    fn rollout_undone_by(&self, target: &RollbackTarget) -> Option<Rollout> {
        let rollout = self.rollouts.live(&target.service)?;
        let canary = rollout.canary(&target.service)?;
        let is_named = self.targeted_canary(target).is_some();
        let lost_traffic = rollout.step().is_some() && self.canary_weight(canary) == 0;
        (is_named || lost_traffic).then(|| Rollout::clone(rollout))
    }

    /// Ends the rollouts of services whose traffic an operator just shifted to another group.
    ///
    /// This includes a no-op switch to the control before the rollout's first step.
    pub(crate) fn end_switched(
        &mut self,
        at: Position,
        request: &Shift,
        output: &mut Output<RouteUpdate>,
    ) {
        for shift in &request.shifts {
            let has_changed = changes_weights(&output.outcome, &shift.service);
            let live = self.rollouts.live(&shift.service);
            if has_changed && live.is_some_and(|live| live.is_bake()) {
                let warning = format!("this ends the bake of {} without a verdict", shift.service);
                output.outcome.warnings.push(warning.into());
            }
            if !has_changed && matches!(shift.target, Target::Canary { .. }) {
                continue;
            }

            // The operator has chosen the weights, even if the shift was a no-op. Don't let the
            // completed rollout override that choice by stepping back.
            let newest = self.rollouts.for_service(&shift.service).next();
            if let Some(shipped) = newest.filter(|rollout| rollout.phase == Phase::Monitoring) {
                let mut shipped = Rollout::clone(shipped);
                shipped.stop_monitoring();
                self.rollouts.store(Arc::new(shipped));
            }

            let verb = match &shift.target {
                Target::SwitchTo(group) => format!("{} was switched to {group}", shift.service),
                _ if has_changed => format!("{} was given new weights", shift.service),
                _ => continue,
            };
            // Skip bakes here. A bake ends only if the weights change, so a deploy script can
            // safely repeat its switch.
            let Some(live) = self
                .rollouts
                .live(&shift.service)
                .filter(|live| !live.is_bake())
            else {
                continue;
            };

            let mut rollout = Rollout::clone(live);
            if has_changed {
                rollout.route_revision = at.revision();
            }
            let finding = operator_finding(&verb, &request.change);

            let warnings = &mut output.outcome.warnings;
            warnings.push(format!("this ends the rollout of {}", shift.service).into());
            warnings.extend(self.unanalyzed_canary_warnings(&rollout));

            let verdict = self.verdict_after_takeover(&rollout);
            self.end_rollout(at, rollout, verdict, finding, &request.change);
        }
    }

    /// Updates the affected rollouts after a command changes a service's weights or removes a
    /// service.
    pub(crate) fn reconcile_rollouts(&mut self, at: Position, events: &[Event]) {
        for event in events {
            match event {
                Event::ServiceEnded(service, _) => {
                    self.interrupt_bake(at, service, "the service was removed", &Change::default());
                    self.rollouts.drop_closed(service, 0);
                    self.drop_orphaned_rollouts(service);
                }
                Event::RouteChanged(change) => self.reconcile_route_change(at, change),
                _ => {}
            }
        }
    }

    /// Drops a removed service's rollouts, except those shared with a service that still exists.
    fn drop_orphaned_rollouts(&mut self, ended: &ServiceName) {
        let has_ended = |canary: &Canary| {
            self.service(&canary.service)
                .is_none_or(|service| service.route().is_none())
        };
        let orphaned: Vec<_> = self
            .rollouts
            .for_service(ended)
            .filter(|rollout| rollout.canaries.iter().all(has_ended))
            .map(|rollout| rollout.id)
            .collect();

        for id in orphaned {
            self.rollouts.remove(id);
        }
    }

    /// Ends or updates a service's rollouts after a weight change.
    fn reconcile_route_change(&mut self, at: Position, change: &RouteChange) {
        let weights = &change.after.weights;
        if !change.changes_weights() {
            return;
        }

        let message = format!(
            "{change} set {} to {}",
            change.service,
            format_weights(weights)
        );

        let rollouts: Vec<_> = self
            .rollouts
            .for_service(&change.service)
            .cloned()
            .collect();
        for (index, rollout) in rollouts.iter().enumerate() {
            // This command has already updated the rollout.
            if rollout.revision == at.revision() {
                continue;
            }
            let Some(canary) = rollout.canary(&change.service) else {
                continue;
            };

            let is_newest = index == 0;
            let is_undone =
                is_newest && rollout.state() == State::Completed && self.is_rolled_back(canary);
            let uses_control = canary.controls.iter().any(|group| weights.get(group) > 0);
            let mut updated_rollout = Rollout::clone(rollout);

            if rollout.is_live() || is_undone {
                let finding = Finding::new(Cause::Operator, &message);
                let verdict = self.verdict_after_takeover(rollout);
                updated_rollout.route_revision = at.revision();
                let final_change = rollout.automatic_change("", change.at);
                self.end_rollout(at, updated_rollout, verdict, finding, &final_change);
            } else if rollout.is_open() {
                // Don't tear down a control that is serving traffic again, and don't let a step
                // back overwrite the new weights.
                updated_rollout.awaits_teardown &= !uses_control;
                updated_rollout.stop_monitoring();
                // Store the rollout without bumping its revision. The monitor recognizes that a
                // finished rollout has been superseded when the route's revision is newer than the
                // rollout's.
                self.rollouts.store(Arc::new(updated_rollout));
            }
        }
    }

    /// Pauses live rollouts after a restore, since they may have ended after the snapshot was
    /// taken.
    pub(crate) fn pause_restored_rollouts(&mut self, at: Position) {
        let open: Vec<_> = self.rollouts.open().cloned().collect();
        for rollout in open {
            let mut rollout = Rollout::clone(&rollout);
            rollout.awaits_teardown = false;
            rollout.stop_monitoring();

            if rollout.is_live() {
                let message = "the registry was restored from a snapshot. Check whether this \
                               rollout should continue";
                rollout.halt = Some(Halt::Paused);
                rollout.finding = Finding::new(Cause::Restored, message);
            }

            self.store_rollout(at, rollout);
        }
    }

    /// Ends a rollout as either rolled back or taken over.
    fn end_rollout(
        &mut self,
        at: Position,
        mut rollout: Rollout,
        verdict: Verdict,
        finding: Finding,
        change: &Change,
    ) {
        rollout.end(verdict, finding, change);
        self.store_rollout(at, rollout);
    }

    fn verdict_after_takeover(&self, rollout: &Rollout) -> Verdict {
        if rollout
            .canaries
            .iter()
            .all(|canary| self.is_rolled_back(canary))
        {
            Verdict::RolledBack
        } else {
            Verdict::TakenOver
        }
    }

    fn is_rolled_back(&self, canary: &Canary) -> bool {
        let service = self.service(&canary.service);
        let group = service.and_then(|service| service.group(&canary.group));
        group.is_some_and(|group| group.rolled_back_by.is_some())
    }

    /// Returns a warning for each canary that still has traffic when its rollout ends early.
    fn unanalyzed_canary_warnings(&self, rollout: &Rollout) -> Vec<Notice> {
        let warning = |canary: &Canary| {
            let Canary { service, group, .. } = canary;
            let weight = self.canary_weight(canary);
            if weight == 0 {
                return None;
            }

            let text = format!(
                "{service} {group} still receives {}% of traffic, but is no longer being analyzed",
                percent(weight)
            );
            let rollback = NextStep::new("To roll it back", Verb::Rollback);
            Some(Notice::new(text, rollback.service(service).target(group)))
        };
        rollout.canaries.iter().filter_map(warning).collect()
    }
}

fn changes_weights(update: &RouteUpdate, service: &ServiceName) -> bool {
    update
        .changes
        .iter()
        .any(|change| change.service == *service && change.changes_weights())
}
