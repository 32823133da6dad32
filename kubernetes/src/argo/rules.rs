//! Decides the next action for one Rollout (pure).

use trimtab_proto::v1::{GroupState, RolloutCause, RolloutState, Severity};

use crate::apiserver::events::Event;
use crate::argo::action::Action;
use crate::argo::events;
use crate::argo::object::TEARDOWN_AFTER;
use crate::argo::releases::{Releases, not_managed};
use crate::argo::service_state::{ServiceState, is_live};

#[derive(Debug)]
pub(super) struct Decision {
    pub(super) action: Option<Action>,
    /// What is true now, also if the action fails.
    pub(super) events: Vec<Event>,
}

/// An action, nothing to do, or what a person must do.
type Next = Result<Option<Action>, Event>;

pub(super) fn decide(argo: &Releases, service: &ServiceState) -> Decision {
    if let Some(problem) = other_owner(argo, service) {
        return Decision {
            action: None,
            events: vec![not_managed(&problem)],
        };
    }

    let mut events: Vec<Event> = events::progress(argo, service).into_iter().collect();
    if let Err(error) = &argo.plan {
        events.push(events::invalid_plan(error));
    }

    let action = match next(argo, service) {
        Ok(action) => action,
        Err(event) => {
            events.push(event);
            None
        }
    };
    Decision { action, events }
}

/// Returns why the Rollout must not control the service, if it does not own all instances. Any Pod
/// can have the label of any service, so the label alone gives a Rollout no right.
fn other_owner(argo: &Releases, service: &ServiceState) -> Option<String> {
    let name = &argo.service;
    let origin = &argo.origin;
    if service.status.instances.is_empty() {
        return Some(format!(
            "{name} has no instances. The Events of the Pods say why"
        ));
    }

    service
        .status
        .instances
        .iter()
        .find_map(|detail| match &detail.origin {
            None => Some(format!("{name} also has instances that are no Pods")),
            Some(other)
                if (&other.source, &other.namespace) != (&origin.source, &origin.namespace) =>
            {
                Some(format!(
                    "{name} has instances in {}/{}",
                    other.source, other.namespace
                ))
            }
            Some(other) if other != origin && other.workload.starts_with("rollout/") => {
                Some(format!("{name} also has Pods of {}", other.workload))
            }
            Some(_) => None,
        })
}

fn next(argo: &Releases, service: &ServiceState) -> Next {
    let stable = argo.stable.group.as_str();
    let new = argo.new.group.as_str();
    let is_desired = |group: &str| group == stable || (group == new && !argo.is_aborted);

    if let Some(hash) = replaced_before_teardown(argo, service) {
        return Ok(Some(Action::MakeStable(hash.to_owned())));
    }

    if let Some((rollout, canary)) = service.latest_rollout() {
        let is_completed =
            rollout.state() == RolloutState::Completed && service.has_all_traffic(canary);
        let returns_to_stable = rollout
            .targets
            .iter()
            .all(|target| target.can_roll_back && target.controls == [stable]);

        if is_live(rollout) && canary == stable {
            return Ok(Some(Action::Promote(rollout.id)));
        }
        // Unlike a switch, a rollback also keeps the group from being a fallback.
        if !is_desired(canary) && (is_live(rollout) || is_completed) && returns_to_stable {
            return Ok(Some(Action::RollBack(rollout.id)));
        }
        if is_live(rollout) && !is_desired(canary) {
            return switch(argo, service);
        }
        if is_live(rollout) {
            let must_pause = argo.is_paused_by_user && rollout.state() != RolloutState::Paused;
            return Ok(must_pause.then_some(Action::Pause(rollout.id)));
        }
        if argo.is_finishing && canary == new && service.is_rolled_back(new) {
            return Ok(Some(Action::AbortArgo));
        }
    }

    let weights = &service.status.route().weights;
    if weights.iter().any(|weight| !is_desired(&weight.group)) {
        return switch(argo, service);
    }

    handle_pause(argo, service)
}

/// Decides the next action while no rollout is live and only wanted releases have weight. There
/// is something to do only if Argo waits for a verdict.
fn handle_pause(argo: &Releases, service: &ServiceState) -> Next {
    let new = argo.new.group.as_str();
    if argo.is_paused_by_user {
        return Ok(None);
    }
    let Some(pause) = &argo.pause else {
        return Ok(None);
    };

    let has_started = service
        .rollouts
        .iter()
        .any(|rollout| rollout.reason == *pause);
    if service.has_all_traffic(new) {
        finish(argo, service)
    } else if !has_started {
        start(argo, service)
    } else if service.weight(new) == 0 {
        Ok(Some(Action::AbortArgo))
    } else {
        Err(events::action_required(
            argo,
            "The weights were set by hand, so nothing is judged",
        ))
    }
}

/// Returns the hash of a release that has got all calls, and that a new commit has replaced while
/// Argo still waited for the teardown of the old release.
///
/// Argo would remove the Pods of this release, and keep those of the old one, which may be the
/// cause of an incident. A revert is different: it asks for the old release.
fn replaced_before_teardown<'a>(argo: &'a Releases, service: &ServiceState) -> Option<&'a str> {
    let stable = &argo.stable.group;
    let new = &argo.new.group;
    if new == stable || service.rollouts.first().is_some_and(is_live) {
        return None;
    }

    let (group, hash) = argo
        .hashes
        .iter()
        .find(|(group, _)| service.has_all_traffic(group))?;
    (group != stable && group != new).then_some(hash)
}

fn start(argo: &Releases, service: &ServiceState) -> Next {
    let mut analyzed = service.rollouts.iter().flat_map(|rollout| &rollout.targets);
    if service.is_rolled_back(&argo.new.group)
        && !analyzed.any(|target| target.canary == argo.new.group)
    {
        return Err(events::rolled_back_early(argo));
    }

    match &argo.plan {
        Ok(plan) => Ok(Some(Action::Start(Box::new(plan.clone())))),
        // `decide` has already added an Event about the invalid plan.
        Err(_) => Ok(None),
    }
}

/// Switches to the stable release once it has enough ready Pods: all its replicas, or as many as
/// the largest group that serves now.
fn switch(argo: &Releases, service: &ServiceState) -> Next {
    let ready = match service.group(&argo.stable.group) {
        // The registry drains the instances of a torn-down group until the switch, so it counts
        // none as ready. The count of Kubernetes is used instead.
        Some(group) if group.state() == GroupState::Retiring => argo.stable.ready,
        group => group.map_or(0, |group| group.ready as usize),
    };

    let serving = service
        .status
        .groups
        .iter()
        .filter(|group| service.weight(&group.name) > 0)
        .map(|group| group.ready as usize)
        .max();
    let needed = argo.replicas.min(serving.unwrap_or_default()).max(1);

    if ready < needed {
        return Err(events::stable_not_ready(argo, ready, needed));
    }
    Ok(Some(Action::SwitchToStable))
}

/// Decides the next action when the new release has all calls. Argo stays paused until the old
/// release is torn down, so that a rollback still finds all Pods of the old release.
fn finish(argo: &Releases, service: &ServiceState) -> Next {
    match service.group(&argo.stable.group) {
        Some(group) if group.state() != GroupState::Retiring => {}
        None if argo.stable.ready > 0 => return Ok(None),
        _ => return Ok(Some(Action::ResumeArgo)),
    }

    if let Some(completed) = service.completed() {
        if completed.teardown_in.is_some() {
            return Ok(None);
        }
        if completed.plan().teardown_after.is_some() && completed.cause() != RolloutCause::Operator
        {
            return Err(events::action_required(
                argo,
                "The rollout has cancelled the teardown of the old release",
            ));
        }
    }

    let planned = argo.plan.as_ref().ok().and_then(|plan| plan.teardown_after);
    let delay = planned.unwrap_or(TEARDOWN_AFTER);
    if service.route_age < delay {
        return Err(events::switched_manually(argo, service, delay));
    }

    let alarms = &service.status.alarms;
    match alarms
        .iter()
        .find(|alarm| alarm.severity() != Severity::Warning)
    {
        Some(alarm) => Err(events::action_required(
            argo,
            &format!("The service has an alarm: {}", alarm.message),
        )),
        None => Ok(Some(Action::TearDownStable)),
    }
}

#[cfg(test)]
mod tests;
