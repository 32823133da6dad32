//! Lists what an operator can do about a deploy, best first.

use trimtab_proto::internal::v1::Diagnosis;
use trimtab_proto::v1::{
    Action, ActionKind, Alarm, AlarmKind, DeployCondition, RolloutCause, SuggestedAction,
};
use trimtab_registry::command::Undo;
use trimtab_registry::deploy::{Analysis, Deploy};
use trimtab_registry::name::GroupName;
use trimtab_registry::revision::Revision;
use trimtab_registry::rollout::{Cause, Rollout, State};
use trimtab_registry::route::WHOLE;
use trimtab_registry::service::Service;
use trimtab_registry::state::Registry;

use super::acceptance::{accepts, rollback_command};
use super::condition::Problem;
use super::{
    Overload, Release, RollbackAdvice, Situation, control_problem, join_groups, restart,
    rollback_advice,
};

/// Returns whether `alarm` means that the release that `successor` replaced may still be needed.
pub fn blocks_teardown(alarm: &Alarm, successor: &GroupName) -> bool {
    match alarm.kind() {
        AlarmKind::HighErrorRate => true,
        AlarmKind::ReleaseHighErrorRate | AlarmKind::ReleaseHighLatency => {
            alarm.group == successor.as_str()
        }
        _ => false,
    }
}

/// A list of suggestions, which drops any that the registry would reject.
struct Suggestions<'a> {
    registry: &'a Registry,
    list: Vec<SuggestedAction>,
}

impl Suggestions<'_> {
    /// Suggests `action` if it would be accepted, and isn't listed yet.
    fn offer(&mut self, advice: impl Into<String>, action: Action) {
        let is_listed = self
            .list
            .iter()
            .any(|listed| listed.action.as_ref() == Some(&action));
        if !is_listed && accepts(self.registry, &action) {
            self.push(advice, Some(action));
        }
    }

    fn push(&mut self, advice: impl Into<String>, action: Option<Action>) {
        let advice = advice.into();
        self.list.push(SuggestedAction { advice, action });
    }
}

impl Situation<'_> {
    pub(super) fn actions(
        &self,
        condition: DeployCondition,
        problem: Option<&Problem<'_>>,
    ) -> Vec<SuggestedAction> {
        let affected = problem.and_then(|problem| problem.evidence.release);
        let Some(release) = affected.or_else(|| self.current_releases().next()) else {
            return Vec::new();
        };
        let live = self.rollout.filter(|rollout| rollout.is_live());
        let mut suggestions = Suggestions {
            registry: self.registry,
            list: Vec::new(),
        };

        // The service may be down or deleted, so neither remedy is safe to offer as a command.
        let mut services = self.releases.iter().map(|release| release.service);
        if let Some(rollout) = live
            && let Some(empty) = services.find(|service| service.instances().len() == 0)
        {
            let name = empty.name();
            let advice = format!(
                "Start instances of {name}. If it was deleted, the {} ends after a day, or when an \
                 operator runs `trimtab forget {name}`",
                rollout.noun()
            );
            suggestions.push(advice, None);
            if self.releases.len() == 1 {
                return suggestions.list;
            }
        }

        if condition == DeployCondition::EveryReleaseFailing {
            let mut advice = "Look for a shared dependency that's down".to_owned();
            if self.diagnosis() != Diagnosis::StepBackDidNotHelp {
                advice += ", or that the new release is overloading";
            }
            suggestions.push(advice, None);
        }

        let is_failing = may_be_harmful(condition);
        if is_failing {
            self.suggest_rollback(&mut suggestions, release, condition);
        }
        match live {
            Some(rollout) => self.suggest_remedies(&mut suggestions, release, rollout, condition),
            None if is_failing => {}
            None => self.suggest_finishing(&mut suggestions),
        }
        if !is_failing {
            self.suggest_rollback(&mut suggestions, release, condition);
        }

        if let Some(rollout) = live {
            let promote = match rollout.finding.cause {
                _ if !rollout.is_held() => "",
                Cause::WorseForCaller => "To continue despite that caller's errors",
                _ => "To continue anyway",
            };
            if !rollout.is_paused() {
                suggestions.offer("", release.action(ActionKind::Pause));
            }
            suggestions.offer(promote, release.action(ActionKind::Promote));
        }
        if self
            .rollout
            .is_some_and(|rollout| rollout.state() == State::TakenOver)
        {
            let history = format!("trimtab history {}", release.service.name());
            suggestions.push("To see the change", Some(Action::command(history)));
        }
        suggestions.list
    }

    /// Suggests a rollback, after a warning if it could do harm. A worse release is only worth
    /// going back to if the deploy is held or may be harmful.
    fn suggest_rollback(
        &self,
        suggestions: &mut Suggestions<'_>,
        release: &Release<'_>,
        condition: DeployCondition,
    ) {
        let is_live = self.rollout.is_some_and(Rollout::is_live);
        let Release { service, group, .. } = release;
        let undo_return = service
            .undo_return()
            .filter(|_| service.is_deployed(group) && !is_live);
        let has_nothing_to_undo = release.old.is_empty() || release.weight() == 0 && !is_live;
        if has_nothing_to_undo && undo_return.is_none() {
            return;
        }

        let may_be_needed = may_be_harmful(condition) || condition == DeployCondition::Held;
        let old = self.qualified(release, join_groups(&release.old));
        match rollback_advice(
            self.registry,
            service,
            group,
            Some(self.checkpoint),
            self.alarms,
            self.error_rates,
        ) {
            RollbackAdvice::Safe(action) => {
                let old = match action.kind() {
                    ActionKind::Abort => self.old_names(),
                    _ => old,
                };
                let advice = match condition {
                    _ if undo_return.is_some() => {
                        format!("If {} is at fault", self.qualified(release, group))
                    }
                    DeployCondition::EveryReleaseFailing | DeployCondition::ServiceDegraded => {
                        format!(
                            "If {} is the cause, roll back to {old}",
                            self.qualified(release, group)
                        )
                    }
                    _ => format!("To roll back to {old}"),
                };
                suggestions.push(advice, Some(action));
            }
            RollbackAdvice::Doubtful(advice, action) if may_be_needed => {
                suggestions.push(advice, Some(action))
            }
            RollbackAdvice::Doubtful(..) => {
                let warning = format!("Rolling back may be unsafe, because {old} did worse");
                suggestions.push(warning, None);
            }
            RollbackAdvice::Unsafe(warning, action) => {
                suggestions.push(warning, None);
                let is_old_worse = condition == DeployCondition::OldReleaseWorse
                    || control_problem(self.registry, service, group, Some(self.checkpoint))
                        .is_some();
                let advice = if may_be_needed || !is_old_worse {
                    "To roll back anyway"
                } else {
                    ""
                };
                suggestions.push(advice, Some(action));
                if may_be_needed && !is_live {
                    suggestions.push("If neither release will do, roll out a fixed one", None);
                }
            }
            RollbackAdvice::Instead(advice, shift) => {
                suggestions.push(advice, None);
                suggestions.list.extend(shift.filter(|_| may_be_needed));
            }
            // While the old release has weight, a live rollout's remedies already say this.
            RollbackAdvice::Unavailable
                if service.is_deployed(group)
                    && service.rollback_weights().is_some()
                    && (!is_live || release.weight() == WHOLE) =>
            {
                suggestions.push(
                    format!("To be able to roll back, start instances of {old}"),
                    None,
                );
            }
            RollbackAdvice::Unavailable => {}
        }

        if let Some((step, revision)) = undo_return {
            self.suggest_restoring(suggestions, service, step.purpose, revision);
        }
    }

    /// Suggests restoring the route from `revision`, or scaling up if that would need `force`.
    fn suggest_restoring(
        &self,
        suggestions: &mut Suggestions<'_>,
        service: &Service,
        advice: String,
        revision: Revision,
    ) {
        let command = rollback_command(service.name().clone(), Undo::Since(revision));
        match Overload::of(self.registry, &command, self.error_rates) {
            Some(overload) if overload.needs_force() => suggestions.push(overload.warning(), None),
            _ => {
                let restore = format!("trimtab rollback {} --to {revision}", service.name());
                suggestions.push(advice, Some(Action::command(restore)));
            }
        }
    }

    /// Suggests ways to get a live rollout moving.
    fn suggest_remedies(
        &self,
        suggestions: &mut Suggestions<'_>,
        release: &Release<'_>,
        rollout: &Rollout,
        condition: DeployCondition,
    ) {
        let Release { service, group, .. } = release;

        // With several services, this would also skip the analysis of unrelated releases.
        let promote = release.action(ActionKind::PromoteAll);
        let can_ship = self.releases.len() == 1
            && !may_be_harmful(condition)
            && accepts(self.registry, &promote);
        if can_ship && self.worse_serving_control().is_some() {
            let advice = format!("If {group} is healthy, send it all traffic now");
            suggestions.offer(advice, promote.clone());
        }

        let mut releases = self.releases.iter();
        let stranded = releases.find(|each| each.service.capacity_of(&each.old) == 0);
        if let Some(stranded) = stranded
            && !rollout.has_all_traffic()
        {
            let start = format!(
                "Start instances of {}",
                self.qualified(stranded, join_groups(&stranded.old))
            );
            if can_ship {
                let advice = format!(
                    "{start}. If {group} is the fix, skip analysis and send it all traffic"
                );
                suggestions.offer(advice, promote);
            } else {
                suggestions.push(start, None);
            }
        }

        if let Some(waits_for) = &self.checkpoint.progress().waits_for {
            if let Some(drain) = &waits_for.drain {
                suggestions.offer(
                    "Start a replacement for the faulty instance, then drain it",
                    drain.clone(),
                );
            }
            // Don't suggest a revocation. If anyone is lying, it may well be the other callers.
            if waits_for.cause() == RolloutCause::WorseForCaller {
                suggestions.push(
                    "Check that caller's logs to see whether its errors are real",
                    None,
                );
            }
            if waits_for.lacks_data
                && let Some(restart) = restart::without_data(self.registry, rollout)
            {
                suggestions.push(
                    "To start over and continue without this data",
                    Some(restart),
                );
            }
        }

        if rollout.awaits_check() {
            let wait = format!(
                "trimtab rollout wait {} {group} --check COMMAND",
                service.name()
            );
            suggestions.push(
                "If the job has exited, rerun the check",
                Some(Action::command(wait)),
            );
            suggestions.offer("To skip this check", release.action(ActionKind::Resume));
        } else if rollout.is_paused() {
            suggestions.offer("To continue", release.action(ActionKind::Resume));
        }
    }

    /// Suggests what is left to do once no rollout is live: a bake or a teardown.
    fn suggest_finishing(&self, suggestions: &mut Suggestions<'_>) {
        for release in self.current_releases() {
            let Release { service, group, .. } = release;
            let is_running = |name| {
                service
                    .group(name)
                    .is_some_and(|group| group.instances > 0 && !group.retiring)
            };
            let teardown = |name: &GroupName| {
                Action::new(ActionKind::Teardown, service.name().as_str(), name.as_str())
            };

            let is_rolled_back = service
                .group(group)
                .is_some_and(|group| group.rolled_back_by.is_some());
            if is_rolled_back && is_running(group) {
                let name = self.qualified(release, group);
                if release
                    .old
                    .iter()
                    .any(|old| self.is_teardown_blocked(service, old))
                {
                    let advice = format!(
                        "{} is still failing, so keep {name} running for now",
                        service.name()
                    );
                    suggestions.push(advice, None);
                } else {
                    suggestions.offer(format!("To stop {name}"), teardown(group));
                }
            } else if release.needs_verdict() {
                if let Some(bake) = restart::bake(self.registry, release) {
                    suggestions.push("To analyze it", Some(bake));
                }
            } else if self.is_old_release_spare(release) {
                // A later build may have reused the name.
                let targets = release
                    .old
                    .iter()
                    .filter(|old| service.is_rollback_target(old));
                for old in targets.filter(|old| is_running(old)) {
                    let advice = format!(
                        "Once you won't need to roll back, stop {}",
                        self.qualified(release, old)
                    );
                    suggestions.offer(advice, teardown(old));
                }
            }
        }
    }

    /// Returns whether an operator can tear down what `release` replaced.
    fn is_old_release_spare(&self, release: &Release<'_>) -> bool {
        let has_alarm = self.is_teardown_blocked(release.service, release.group);
        let is_scheduled = self.rollout.is_some_and(|rollout| rollout.awaits_teardown);
        let awaits_verdict = release.service.deploy().is_some_and(Deploy::awaits_verdict);
        release.weight() == WHOLE && !has_alarm && !is_scheduled && !awaits_verdict
    }

    fn is_teardown_blocked(&self, service: &Service, successor: &GroupName) -> bool {
        let mut alarms = self.alarms.iter();
        alarms.any(|alarm| {
            alarm.service == service.name().as_str() && blocks_teardown(alarm, successor)
        })
    }
}

/// Returns whether the new release may be doing harm, in which case going back comes first.
fn may_be_harmful(condition: DeployCondition) -> bool {
    matches!(
        condition,
        DeployCondition::EveryReleaseFailing
            | DeployCondition::NewReleaseWorse
            | DeployCondition::ServiceDegraded
    )
}

impl Release<'_> {
    fn action(&self, kind: ActionKind) -> Action {
        Action::new(kind, self.service.name().as_str(), self.group.as_str())
    }

    /// Returns whether the release has traffic that nobody has accepted, and could be rolled back.
    pub(super) fn needs_verdict(&self) -> bool {
        let is_unproven = self.service.active_deploy().is_some_and(|deploy| {
            deploy.release == *self.group
                && matches!(deploy.analysis, Analysis::NotStarted | Analysis::Stopped)
        });
        is_unproven && self.service.rollback_weights().is_some()
    }
}
