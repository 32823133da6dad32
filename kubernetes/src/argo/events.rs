//! Builds the Events that report a Rollout's progress, verdict and any required operator action.

use std::time::Duration;

use trimtab_admin::percent::Percent;
use trimtab_proto::v1::{DeployCondition, GroupState, RolloutState, Severity};

use crate::apiserver::events::Event;
use crate::argo::action::Action;
use crate::argo::object::PlanError;
use crate::argo::releases::Releases;
use crate::argo::revert::{self, Ordinary};
use crate::argo::service_state::{ServiceState, is_live};

/// Returns an Event describing the new release's current step or verdict.
pub(super) fn progress(argo: &Releases, service: &ServiceState) -> Option<Event> {
    let (rollout, canary) = service.latest_rollout()?;
    if canary != argo.new.group {
        return None;
    }

    let matches_pause = argo.pause.as_ref() == Some(&rollout.reason);
    // Don't report an earlier attempt's verdict during a retry.
    let is_current_attempt = is_live(rollout)
        || matches_pause
        || argo.is_aborted
        || service.completed_rollout().is_some();
    if !is_current_attempt {
        return None;
    }

    let status = rollout.status();
    let step = rollout.step.map_or(0, |step| step + 1);
    let steps = rollout.plan().steps_basis_points.len();
    let mut message = status.paragraph(&format!("{canary} {}", status.progress));

    let reason = match (rollout.state(), status.condition()) {
        (RolloutState::Passed | RolloutState::NotAnalyzed, _) => return None,
        (RolloutState::Completed, _) if service.completed_rollout().is_none() => return None,
        (RolloutState::RolledBack, _) => "RolledBack",
        (RolloutState::TakenOver, _) => "TakenOver",
        (RolloutState::Held, _) => {
            message += ". To change the plan, edit the annotation, then abort and retry in Argo";
            "Held"
        }
        _ if !status.problem.is_empty() => "Degraded",
        (RolloutState::Paused, _) if argo.is_paused_by_user => {
            message += ". Argo pauses it again until you set spec.paused to false. Don't use \
                        Argo's promote for that, because it skips canary analysis";
            "Paused"
        }
        (RolloutState::Paused, _) => "Paused",
        (RolloutState::Starting | RolloutState::Unspecified, _) => "Starting",
        (_, DeployCondition::NotAnalyzed) => "NotAnalyzed",
        (_, DeployCondition::Recovering) => "Recovering",
        (RolloutState::Completed, _) => "Completed",
        (RolloutState::Progressing, _) => {
            // Leave out the countdown, which would rewrite the Event on every reconcile.
            message = format!("Step {step} of {steps}: {}", status.traffic_summary);
            "Step"
        }
    };

    let mut event = match status.severity() {
        Severity::Unspecified => Event::normal(reason, message),
        _ => Event::warning(reason, message),
    };
    event.key += &format!(".{}.{step}", rollout.id);
    Some(event)
}

/// Returns an Event for each time that the live rollout stepped back, oldest first.
pub(super) fn steps_back(service: &ServiceState) -> Vec<Event> {
    let Some((rollout, canary)) = service
        .latest_rollout()
        .filter(|(rollout, _)| is_live(rollout))
    else {
        return Vec::new();
    };

    let events = rollout.status().steps_back.iter().map(|step| {
        let from = Percent::from_basis_points(step.from_basis_points);
        let to = Percent::from_basis_points(step.to_basis_points);
        let message = format!("{canary} stepped back from {from} to {to}: {}", step.reason);
        let mut event = Event::warning("SteppedBack", message);
        event.key += &format!(".{}", step.revision);
        event
    });
    events.collect()
}

/// Returns an Event for a completed action, unless [`progress`] already covers it.
pub(super) fn action_completed(
    action: &Action,
    argo: &Releases,
    before: &ServiceState,
) -> Option<Event> {
    let stable = &argo.stable.group;
    let new = &argo.new.group;
    let switched_message =
        format!("{stable} now receives 100% of traffic because it is Argo's stable release");
    let stable_was_control = before.latest_rollout().is_some_and(|(rollout, _)| {
        rollout
            .targets
            .iter()
            .any(|target| target.controls.contains(stable))
    });

    let mut event = match (action, before.group(stable).map(|group| group.state())) {
        (Action::Start(_), _) => started(argo, before),
        (Action::SwitchToStable, Some(GroupState::RolledBack)) => Event::warning(
            "NotAnalyzed",
            format!("{switched_message}, even though it was previously rolled back"),
        ),
        (Action::SwitchToStable, _) if !stable_was_control => {
            Event::warning("NotAnalyzed", format!("Not analyzed: {switched_message}"))
        }
        (Action::SwitchToStable | Action::RollBack(_), _) => {
            Event::normal("Switched", switched_message)
        }
        (Action::MakeStable(hash), _) => Event::normal(
            "Stable",
            format!(
                "{hash} receives 100% of traffic, so it replaces {stable} as the stable release \
                 and will be the control for {new}"
            ),
        ),
        (Action::ResumeArgo, _) if before.completed_rollout().is_none() => Event::warning(
            "NotAnalyzed",
            format!("Not analyzed: {new} reached 100% of traffic without a rollout"),
        ),
        _ => return None,
    };

    event.key += &format!(".{}", before.status.route_revision);
    Some(event)
}

/// Says whether a rollout is a revert and, if not, why.
fn started(argo: &Releases, before: &ServiceState) -> Event {
    let stable = &argo.stable.group;
    let new = &argo.new.group;

    let reason = match revert::check(argo, before) {
        Ok(()) => {
            let message = format!(
                "{new} is a revert, so it starts at the last step. Once it passes, {stable} will \
                 be marked as rolled back"
            );
            return Event::normal("Reverting", message);
        }
        Err(Ordinary::OtherTemplate) => format!("it isn't a revert of {stable}"),
        Err(Ordinary::RolledBack) => "it was rolled back before".to_owned(),
        Err(Ordinary::NoIncident) => {
            format!("{stable} has no error alarm and shipped over an hour ago")
        }
    };
    let message = format!("{new} gets an ordinary rollout, because {reason}");
    Event::normal("Started", message)
}

pub(super) fn revert_not_ready(argo: &Releases, ready: usize, needed: usize) -> Event {
    let new = &argo.new.group;
    let message = format!("Waiting to revert to {new}: {ready} of {needed} Pods are ready");
    Event::normal("Waiting", message)
}

pub(super) fn invalid_plan(error: &PlanError) -> Event {
    let message = format!(
        "Invalid trimtab/rollout annotation: {error}. Rollouts are blocked until it contains \
         valid `trimtab rollout start` plan flags"
    );
    Event::warning("InvalidPlan", message)
}

pub(super) fn stable_not_ready(argo: &Releases, ready: usize, needed: usize) -> Event {
    let name = &argo.service;
    let stable = &argo.stable.group;
    let new = &argo.new.group;

    let waiting_message = format!(
        "Waiting to switch traffic to stable release {stable}: {ready} of {needed} Pods are ready"
    );
    match argo.pause {
        Some(_) => Event::warning(
            "StableNotReady",
            format!(
                "{waiting_message}. Fix its Pods so that {new} can be analyzed, or revert the \
                 commit. If you trust {new} enough to skip canary analysis: trimtab switch {name} \
                 {new}"
            ),
        ),
        None => Event::normal("Waiting", waiting_message),
    }
}

pub(super) fn rolled_back_early(argo: &Releases) -> Event {
    let name = &argo.service;
    let new = &argo.new.group;
    let message = format!(
        "{new} was rolled back manually. Revert the commit, or retry the release: trimtab \
         rollout start {name} {new} --redeploy"
    );
    Event::warning("ActionRequired", message)
}

pub(super) fn analysis_stopped(argo: &Releases) -> Event {
    let name = &argo.service;
    let new = &argo.new.group;

    let message = format!(
        "Canary analysis is not running because the weights were set manually. To resume it: \
         trimtab rollout start {name} {new}. To roll back: trimtab rollback {name} {new}"
    );
    Event::warning("ActionRequired", message)
}

pub(super) fn unproven(argo: &Releases) -> Event {
    let name = &argo.service;
    let stable = &argo.stable.group;
    let new = &argo.new.group;

    let message = format!(
        "{new} receives 100% of traffic but hasn't passed canary analysis, so {stable} is kept for \
         a rollback. To get a verdict: trimtab bake {name} {new}. To finish without one: trimtab \
         teardown {name} {stable} --ignore-alarms. To roll back: trimtab rollback {name} {new}"
    );
    Event::warning("ActionRequired", message)
}

pub(super) fn action_required(argo: &Releases, reason: &str) -> Event {
    let name = &argo.service;
    let stable = &argo.stable.group;
    let new = &argo.new.group;

    let message = format!(
        "{reason}. To finish: trimtab switch {name} {new} && trimtab teardown {name} {stable} \
         --wait. To roll back: trimtab rollback {name} {new}"
    );
    Event::warning("ActionRequired", message)
}

pub(super) fn switched_manually(argo: &Releases, service: &ServiceState, delay: Duration) -> Event {
    let new = &argo.new.group;
    let seconds = delay.as_secs();
    let message = format!(
        "{new} now receives 100% of traffic. The old release will be torn down {seconds}s \
             after the switch"
    );
    match service.completed_rollout() {
        Some(_) => Event::normal("TeardownScheduled", message),
        None => Event::warning("NotAnalyzed", format!("Not analyzed: {message}")),
    }
}
