//! The Events of a Rollout: its steps, its verdict, and what a person must do (pure).

use std::time::Duration;

use trimtab_admin::percent::Percent;
use trimtab_proto::v1::{GroupState, RolloutCause, RolloutState};

use crate::apiserver::events::Event;
use crate::argo::action::Action;
use crate::argo::object::PlanError;
use crate::argo::releases::Releases;
use crate::argo::service_state::{ServiceState, is_live};

/// The current step of the rollout of the new release, or its verdict.
pub(super) fn progress(argo: &Releases, service: &ServiceState) -> Option<Event> {
    let (rollout, canary) = service
        .latest_rollout()
        .filter(|(_, canary)| *canary == argo.new.group)?;
    let matches_pause = argo.pause.as_ref() == Some(&rollout.reason);
    // The verdict of an earlier attempt says nothing about a retry.
    if !(is_live(rollout) || matches_pause || argo.is_aborted || service.completed().is_some()) {
        return None;
    }

    let name = &argo.service;
    let reason = &rollout.message;
    let steps = &rollout.plan().steps_basis_points;
    let step = rollout.step.map_or(0, |step| step as usize + 1);
    let share = step.checked_sub(1).and_then(|index| steps.get(index));
    let share = Percent::from_basis_points(share.copied().unwrap_or_default());
    let commands = |verb| {
        format!(
            "To continue: trimtab rollout {verb} {name} {canary}. To go back: trimtab rollback {name} {canary}"
        )
    };

    let mut event = match rollout.state() {
        RolloutState::Passed | RolloutState::NotAnalyzed => return None,
        RolloutState::Starting | RolloutState::Unspecified => Event::normal(
            "Starting",
            format!("{canary} waits for its first step. {reason}"),
        ),
        RolloutState::Progressing => Event::normal(
            "Step",
            format!(
                "Step {step} of {}: {canary} gets {share} of the calls",
                steps.len()
            ),
        ),
        RolloutState::Paused => Event::normal(
            "Paused",
            format!(
                "{canary} is paused at {share}: {reason}. {}",
                commands("resume")
            ),
        ),
        RolloutState::Held => Event::warning(
            "Held",
            format!(
                "{canary} is held at {share}: {reason}. {}. For another plan, change the annotation, then abort and retry in Argo",
                commands("promote")
            ),
        ),
        RolloutState::Completed if service.completed().is_none() => return None,
        RolloutState::Completed if rollout.cause() == RolloutCause::Operator => {
            Event::warning("NotAnalyzed", format!("Not judged: {canary} was {reason}"))
        }
        RolloutState::Completed => {
            Event::normal("Completed", format!("{canary} has all calls: {reason}"))
        }
        RolloutState::RolledBack => {
            Event::warning("RolledBack", format!("{canary} gets no calls: {reason}"))
        }
        RolloutState::TakenOver => Event::warning(
            "TakenOver",
            format!("{canary} is no longer judged: {reason}"),
        ),
    };

    event.key += &format!(".{}.{step}", rollout.id);
    Some(event)
}

/// What an action has done, unless [`progress`] shows it.
pub(super) fn after(action: &Action, argo: &Releases, before: &ServiceState) -> Option<Event> {
    let stable = &argo.stable.group;
    let new = &argo.new.group;
    let switched_message =
        format!("{stable} has all calls, because it is the stable release of Argo");
    let stable_was_control = before.latest_rollout().is_some_and(|(rollout, _)| {
        rollout
            .targets
            .iter()
            .any(|target| target.controls.contains(stable))
    });

    let mut event = match (action, before.group(stable).map(|group| group.state())) {
        (Action::SwitchToStable, Some(GroupState::RolledBack)) => Event::warning(
            "NotAnalyzed",
            format!("{switched_message}. It was rolled back before"),
        ),
        (Action::SwitchToStable, _) if !stable_was_control => {
            Event::warning("NotAnalyzed", format!("Not judged: {switched_message}"))
        }
        (Action::SwitchToStable | Action::RollBack(_), _) => {
            Event::normal("Switched", switched_message)
        }
        (Action::MakeStable(hash), _) => Event::normal(
            "Stable",
            format!(
                "{hash} has all calls, so it replaces {stable} as the stable release. {new} will \
                 be compared with it"
            ),
        ),
        (Action::ResumeArgo, _) if before.completed().is_none() => Event::warning(
            "NotAnalyzed",
            format!("Not judged: {new} has got all calls without a rollout"),
        ),
        _ => return None,
    };

    event.key += &format!(".{}", before.status.route_revision);
    Some(event)
}

pub(super) fn invalid_plan(error: &PlanError) -> Event {
    let message = format!(
        "The annotation trimtab/rollout is invalid: {error}. It takes the plan flags of `trimtab \
         rollout start`. No rollout starts until it is valid"
    );
    Event::warning("InvalidPlan", message)
}

pub(super) fn stable_not_ready(argo: &Releases, ready: usize, needed: usize) -> Event {
    let name = &argo.service;
    let stable = &argo.stable.group;
    let new = &argo.new.group;

    let waiting_message = format!(
        "The stable release {stable} gets all calls when {needed} of its Pods are ready. It has {ready}"
    );
    match argo.pause {
        Some(_) => Event::warning(
            "StableNotReady",
            format!(
                "{waiting_message}. {new} is not judged until then. Repair these Pods, or revert the commit. \
                 Only if you trust {new} without a verdict: trimtab switch {name} {new}"
            ),
        ),
        None => Event::normal("Waiting", waiting_message),
    }
}

pub(super) fn rolled_back_early(argo: &Releases) -> Event {
    let name = &argo.service;
    let new = &argo.new.group;
    let message = format!(
        "{new} was rolled back by hand. Revert the commit. Or judge it: \
         trimtab rollout start {name} {new} --retry"
    );
    Event::warning("ActionRequired", message)
}

pub(super) fn action_required(argo: &Releases, reason: &str) -> Event {
    let name = &argo.service;
    let stable = &argo.stable.group;
    let new = &argo.new.group;

    let message = format!(
        "{reason}. To finish: trimtab switch {name} {new} && trimtab teardown {name} {stable} --wait. \
         To go back: trimtab rollback {name} {new}"
    );
    Event::warning("ActionRequired", message)
}

pub(super) fn switched_manually(argo: &Releases, service: &ServiceState, delay: Duration) -> Event {
    let new = &argo.new.group;
    let seconds = delay.as_secs();
    let message =
        format!("{new} has all calls. The old release is torn down {seconds} s after that change");
    match service.completed() {
        Some(_) => Event::normal("TeardownScheduled", message),
        None => Event::warning("NotAnalyzed", format!("Not judged: {message}")),
    }
}
