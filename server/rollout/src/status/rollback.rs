//! Decides whether a rollback is possible and safe.

use trimtab_proto::internal::v1::RolloutCheckpoint;
use trimtab_proto::v1::{Action, ActionKind, Alarm, AlarmKind, SuggestedAction};
use trimtab_registry::name::GroupName;
use trimtab_registry::rollout::{Rollout, State};
use trimtab_registry::service::Service;
use trimtab_registry::state::Registry;

use super::acceptance::{accepts, to_command};
use super::overload::{ErrorRates, Overload};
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
    /// The old release is so small that a rollback would need `force`. The text says so, and there
    /// may be a way to move part of the traffic.
    TooSmall(String, Option<SuggestedAction>),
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
    error_rates: &ErrorRates,
) -> RollbackAdvice {
    let rollout = rollout_of(registry, service, group);
    // After a multi-service rollout ships, `rollback` would only affect the service that it names.
    let abort = Action::new(ActionKind::Abort, service.name().as_str(), group.as_str());
    let action = match rollout {
        Some(rollout) if rollout.canaries.len() > 1 && accepts(registry, &abort) => abort,
        _ => Action::new(
            ActionKind::Rollback,
            service.name().as_str(),
            group.as_str(),
        ),
    };
    let is_rolled_back = service
        .group(group)
        .is_none_or(|group| group.rolled_back_by.is_some());
    if is_rolled_back && !rollout.is_some_and(Rollout::is_live) || !accepts(registry, &action) {
        return RollbackAdvice::Unavailable;
    }

    let overload =
        to_command(&action).and_then(|command| Overload::of(registry, &command, error_rates));
    let problem = control_problem(registry, service, group, checkpoint);
    let is_analyzed = rollout.is_some_and(Rollout::is_under_analysis);
    let alarm = alarms
        .iter()
        .find(|alarm| is_about_rollback_target(alarm, service));
    let current_problem = if is_analyzed { problem.as_ref() } else { None };
    let warning = current_problem
        .or(alarm.map(|alarm| &alarm.message))
        .map(|problem| format!("Rolling back may be unsafe: {problem}"));

    // Scaling up or shifting traffic is no answer if the old release is also faulty.
    if let Some(overload) = overload.as_ref().filter(|overload| overload.needs_force()) {
        return match warning {
            Some(warning) => RollbackAdvice::TooSmall(warning, None),
            None => {
                RollbackAdvice::TooSmall(overload.warning(), overload.shift_that_fits(registry))
            }
        };
    }
    if let Some(warning) = warning {
        return RollbackAdvice::Unsafe(warning, action);
    }

    if let Some(overload) = overload.filter(|overload| !overload.has_nothing_to_lose()) {
        let mut warning = overload.warning();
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
