//! Decides whether a rollback is possible and safe.

use trimtab_proto::internal::v1::RolloutCheckpoint;
use trimtab_proto::v1::{Action, ActionKind, Alarm, AlarmKind};
use trimtab_registry::name::GroupName;
use trimtab_registry::rollout::{Rollout, State};
use trimtab_registry::service::Service;
use trimtab_registry::state::Registry;

use super::acceptance::accepts;
use crate::checkpoint::stored_checkpoint;

/// What to tell an operator who may want to roll a release back.
#[derive(Clone, Debug, PartialEq)]
pub enum RollbackAdvice {
    /// The registry would reject a rollback, or there is nothing to roll back.
    Unavailable,
    /// Nothing speaks against it.
    Safe(Action),
    /// The old release had a problem, but nothing has watched it since. The text introduces the
    /// action.
    Doubtful(String, Action),
    /// A rollback would probably do harm, so the text should be shown instead of the action, or
    /// before it.
    Unsafe(String, Action),
}

/// Returns the advice on rolling back `group`.
///
/// `checkpoint` is that of the service's latest rollout. If it's `None`, the stored one is used.
/// `alarms` can show that the old release is failing before canary analysis does.
pub fn rollback_advice(
    registry: &Registry,
    service: &Service,
    group: &GroupName,
    checkpoint: Option<&RolloutCheckpoint>,
    alarms: &[Alarm],
) -> RollbackAdvice {
    let rollout = rollout_of(registry, service, group);
    // After a multi-service rollout ships, `rollback` would only affect the service that it names.
    let abort = Action::new(ActionKind::Abort, service.name().as_str(), group.as_str());
    let (action, canaries) = match rollout {
        Some(rollout) if rollout.canaries.len() > 1 && accepts(registry, &abort) => {
            (abort, &rollout.canaries[..])
        }
        _ => {
            let rollback = Action::new(
                ActionKind::Rollback,
                service.name().as_str(),
                group.as_str(),
            );
            (rollback, &[][..])
        }
    };
    let is_rolled_back = service
        .group(group)
        .is_none_or(|group| group.rolled_back_by.is_some());
    if is_rolled_back && !rollout.is_some_and(Rollout::is_live) || !accepts(registry, &action) {
        return RollbackAdvice::Unavailable;
    }

    let problem = control_problem(registry, service, group, checkpoint);
    let is_analyzed = rollout.is_some_and(Rollout::is_under_analysis);
    let alarm = alarms
        .iter()
        .find(|alarm| is_about_rollback_target(alarm, service));
    let current_problem = if is_analyzed { problem.as_ref() } else { None };
    if let Some(problem) = current_problem.or(alarm.map(|alarm| &alarm.message)) {
        return RollbackAdvice::Unsafe(format!("Rolling back may be unsafe: {problem}"), action);
    }

    let others = canaries
        .iter()
        .map(|canary| (&canary.service, &canary.group));
    let mut releases = [(service.name(), group)].into_iter().chain(others);
    if let Some(shortage) =
        releases.find_map(|(name, group)| registry.rollback_shortage(name, group))
    {
        let mut warning = format!(
            "Scale up {} {} before rolling back, or it may be overloaded (ready instances: {})",
            shortage.service, shortage.group, shortage.ready
        );
        // A fleet without spare machines can only go back gradually, which a rollout doesn't allow.
        if rollout.is_some_and(Rollout::is_bake) {
            warning += ". Without spare machines, end the bake and go back in steps with \
                        `trimtab shift`";
        }
        return RollbackAdvice::Unsafe(warning, action);
    }

    match problem {
        Some(problem) => {
            let advice = format!(
                "Rolling back may be unsafe. When they were last compared, {problem}. If that's \
                 been fixed"
            );
            RollbackAdvice::Doubtful(advice, action)
        }
        None => RollbackAdvice::Safe(action),
    }
}

/// Describes how the releases that `group` replaces did worse than it, if they did.
///
/// That's the case if canary analysis last found them worse, or had to undo a step back and the
/// service hasn't recovered since. `checkpoint` is as for [`rollback_advice`].
pub fn control_problem(
    registry: &Registry,
    service: &Service,
    group: &GroupName,
    checkpoint: Option<&RolloutCheckpoint>,
) -> Option<String> {
    let rollout = rollout_of(registry, service, group)?;
    let stored;
    let checkpoint = match checkpoint {
        Some(checkpoint) if checkpoint.rollout_id == rollout.id.0 => checkpoint,
        _ => {
            stored = stored_checkpoint(rollout);
            &stored
        }
    };

    let analyses = checkpoint
        .services
        .iter()
        .flat_map(|service| &service.analysis);
    let mut current = analyses.map(|analysis| &analysis.control_problem);
    let earlier = checkpoint.control_failure().map(|failure| &failure.message);
    current
        .find(|problem| !problem.is_empty())
        .or(earlier)
        .cloned()
}

/// Returns the service's latest rollout if it's about this build of `group`, and wasn't undone.
fn rollout_of<'a>(
    registry: &'a Registry,
    service: &Service,
    group: &GroupName,
) -> Option<&'a Rollout> {
    let rollout = registry.rollouts().for_service(service.name()).next()?;
    let is_same_build = rollout.canary(service.name())?.group == *group
        && service.group(group)?.created <= rollout.id;
    (is_same_build && rollout.state() != State::RolledBack).then_some(rollout)
}

fn is_about_rollback_target(alarm: &Alarm, service: &Service) -> bool {
    alarm.kind() == AlarmKind::ReleaseHighErrorRate
        && alarm.service == service.name().as_str()
        && alarm
            .group
            .parse()
            .is_ok_and(|group| service.is_rollback_target(&group))
}
