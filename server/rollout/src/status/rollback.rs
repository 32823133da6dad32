//! Decides whether a rollback is possible and safe.

use std::borrow::Cow;

use trimtab_proto::internal::v1::{Diagnosis, RolloutCheckpoint};
use trimtab_proto::v1::{Action, ActionKind, Alarm, AlarmKind, SuggestedAction};
use trimtab_registry::deploy::Driver;
use trimtab_registry::name::GroupName;
use trimtab_registry::rollout::{Phase, Rollout, State};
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
    /// A rollback would need `force`, or going back is up to the deploy's driver. The text says
    /// what to do instead, and there may be a way to move part of the traffic.
    Instead(String, Option<SuggestedAction>),
}

/// Says how to go back when the old release has too few instances left for a rollback.
pub fn way_back(driver: Driver) -> &'static str {
    match driver {
        // Reverting only the latest commit could restore a release that was rolled back.
        Driver::Argo => "To go back, revert to the last good release's commit",
        Driver::ReplaceFleet => {
            "To go back, stop replace-fleet if it's running, and repeat its command with --back"
        }
    }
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
    // During a revert, the alarms that prompted it are still firing.
    if let Some(revert) = rollout.filter(|rollout| rollout.plan.is_revert && !rollout.is_held())
        && matches!(revert.phase, Phase::Starting | Phase::Climbing(_))
        && latest_checkpoint(revert, checkpoint).diagnosis() != Diagnosis::CanaryWorse
    {
        let advice = format!("Traffic is already going back to {group}");
        return RollbackAdvice::Instead(advice, None);
    }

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
        return match service.driver() {
            Some(driver) if service.weight(group) > 0 => {
                RollbackAdvice::Instead(way_back(driver).to_owned(), None)
            }
            _ => RollbackAdvice::Unavailable,
        };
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

    // Restoring the old release's capacity is no answer if it's also faulty.
    if let Some(overload) = &overload
        && (overload.needs_force() || overload.has_fixed_fleet())
    {
        return match warning {
            Some(warning) => RollbackAdvice::Instead(warning, None),
            None => RollbackAdvice::Instead(overload.warning(), overload.shift_that_fits(registry)),
        };
    }
    if let Some(warning) = warning {
        return RollbackAdvice::Unsafe(warning, action);
    }

    // The failures could have another cause, in which case the overload would add to them.
    if let Some(overload) = overload {
        return RollbackAdvice::Unsafe(overload.warning(), action);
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
    let checkpoint = latest_checkpoint(rollout, checkpoint);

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

/// Returns `checkpoint` if it belongs to `rollout`, or else the stored one.
fn latest_checkpoint<'a>(
    rollout: &Rollout,
    checkpoint: Option<&'a RolloutCheckpoint>,
) -> Cow<'a, RolloutCheckpoint> {
    match checkpoint {
        Some(checkpoint) if checkpoint.rollout_id == rollout.id.0 => Cow::Borrowed(checkpoint),
        _ => Cow::Owned(stored_checkpoint(rollout)),
    }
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
