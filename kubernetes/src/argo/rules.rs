//! Decides a Rollout's next action, without performing I/O.

use trimtab_admin::percent::TOTAL_BASIS_POINTS;
use trimtab_proto::v1::{DeployAnalysis, GroupState, RolloutCause, RolloutState, Severity};

use crate::apiserver::events::Event;
use crate::argo::action::Action;
use crate::argo::events;
use crate::argo::object::TEARDOWN_AFTER;
use crate::argo::releases::{Release, Releases, not_managed};
use crate::argo::revert;
use crate::argo::service_state::{ServiceState, is_live};

/// The fraction of the traffic that a release can lack the capacity for, whatever the error rate.
const EXCESS_MAX: f64 = 0.25;

#[derive(Debug)]
pub(super) struct Decision {
    pub(super) action: Option<Action>,
    /// Events describing the current state, recorded whether or not the action succeeds.
    pub(super) events: Vec<Event>,
}

/// The next action, if any, or an Event explaining what's blocking progress.
type Next = Result<Option<Action>, Event>;

pub(super) fn decide(argo: &Releases, service: &ServiceState) -> Decision {
    if let Some(problem) = ownership_conflict(argo, service) {
        return Decision {
            action: None,
            events: vec![not_managed(&problem)],
        };
    }

    let mut events: Vec<Event> = events::progress(argo, service).into_iter().collect();
    events.extend(events::steps_back(service));
    if let Err(error) = &argo.plan {
        events.push(events::invalid_plan(error));
    }

    let action = match next_action(argo, service) {
        Ok(action) => action,
        Err(event) => {
            events.push(event);
            None
        }
    };
    let action = action.or_else(|| abandoned(argo, service).map(Action::TearDownAbandoned));
    Decision { action, events }
}

/// Returns a release that a rollback could return to, although Argo no longer wants it.
///
/// One that may be serving as a fallback is left alone.
fn abandoned(argo: &Releases, service: &ServiceState) -> Option<String> {
    let mut groups = service.status.groups.iter();
    if !groups.any(|group| group.ready > 0 && service.weight(&group.name) > 0) {
        return None;
    }

    let live = service.rollouts.first().filter(|rollout| is_live(rollout));
    let is_control = |name: &String| {
        let mut targets = live.iter().flat_map(|rollout| &rollout.targets);
        targets.any(|target| target.controls.contains(name))
    };
    let is_standby = |name: &String| {
        let group = service.group(name);
        group.is_some_and(|group| group.state() == GroupState::Standby)
    };
    argo.hashes
        .keys()
        .filter(|name| **name != argo.stable.group && **name != argo.new.group)
        .find(|name| is_standby(name) && !is_control(name))
        .cloned()
}

/// Returns a description of the conflict if the Rollout isn't the service's sole owner. Only a sole
/// owner may control the service.
///
/// Any Pod can carry any service label, so the label alone doesn't prove ownership.
fn ownership_conflict(argo: &Releases, service: &ServiceState) -> Option<String> {
    let name = &argo.service;
    if service.status.instances.is_empty() {
        return Some(format!(
            "{name} has no instances. Check the Pods' Events for the cause"
        ));
    }

    for detail in &service.status.instances {
        let Some(origin) = &detail.origin else {
            return Some(format!("{name} also has instances that are not Pods"));
        };
        if origin.source != argo.origin.source || origin.namespace != argo.origin.namespace {
            return Some(format!(
                "{name} has instances in {}/{}",
                origin.source, origin.namespace
            ));
        }
        if *origin != argo.origin && origin.workload.starts_with("rollout/") {
            return Some(format!("{name} also has Pods from {}", origin.workload));
        }
    }
    None
}

fn next_action(argo: &Releases, service: &ServiceState) -> Next {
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
        // Prefer a rollback to a switch. Both move the traffic, but a rollback also stops callers
        // from falling back to the canary.
        if !is_desired(canary) && (is_live(rollout) || is_completed) && returns_to_stable {
            return Ok(Some(Action::RollBack(rollout.id)));
        }
        if is_live(rollout) && !is_desired(canary) {
            return decide_switch(argo, service);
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
        return decide_switch(argo, service);
    }

    let may_start = !argo.is_paused_by_user && !service.has_started(argo.pause.as_ref());
    if argo.is_deploying() && may_start && revert::check(argo, service).is_ok() {
        return decide_revert(argo, service);
    }
    handle_pause(argo, service)
}

/// Starts a revert as soon as its Pods can take the traffic, even if some are missing.
fn decide_revert(argo: &Releases, service: &ServiceState) -> Next {
    // `decide` has already added an Event about an invalid plan.
    let Ok(plan) = &argo.plan else {
        return Ok(None);
    };
    check_capacity(argo, service, &argo.new)
        .map_err(|Shortage { ready, needed }| events::revert_not_ready(argo, ready, needed))?;

    // The rollout belongs to a pause, so that a verdict can be told apart from a retry.
    if argo.pause.is_some() || argo.is_finishing {
        Ok(Some(Action::Start(Box::new(revert::plan(plan)))))
    } else {
        Ok(argo.pause_ahead.map(Action::SkipToPause))
    }
}

/// Decides the next action if Argo is waiting for a verdict.
///
/// Assumes that no rollout is in progress, and that all weight is on Argo's stable release or its
/// new, unaborted release.
fn handle_pause(argo: &Releases, service: &ServiceState) -> Next {
    let new = argo.new.group.as_str();
    if argo.is_paused_by_user {
        return Ok(None);
    }
    if argo.pause.is_none() {
        return Ok(None);
    }

    if service.has_all_traffic(new) {
        decide_finish(argo, service)
    } else if !service.has_started(argo.pause.as_ref()) {
        decide_start(argo, service)
    } else if service.weight(new) == 0 {
        Ok(Some(Action::AbortArgo))
    } else {
        Err(events::analysis_stopped(argo))
    }
}

/// Returns the template hash of a release that reached 100% of traffic but was superseded by a new
/// commit before Argo marked it as stable.
///
/// Left alone, Argo would delete the serving release's Pods and keep the old stable release, even
/// if the old release was replaced because of an incident. Returns `None` if the new commit is a
/// revert, since a revert explicitly asks for the old release.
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

fn decide_start(argo: &Releases, service: &ServiceState) -> Next {
    let new = &argo.new.group;
    let was_analyzed = service
        .rollouts
        .iter()
        .flat_map(|rollout| &rollout.targets)
        .any(|target| target.canary == *new || target.controls.contains(new));
    if service.is_rolled_back(new) && !was_analyzed {
        return Err(events::rolled_back_early(argo));
    }

    match &argo.plan {
        Ok(plan) => Ok(Some(Action::Start(Box::new(plan.clone())))),
        // `decide` has already added an Event about the invalid plan.
        Err(_) => Ok(None),
    }
}

/// Switches to the stable release once it can take the traffic.
fn decide_switch(argo: &Releases, service: &ServiceState) -> Next {
    check_capacity(argo, service, &argo.stable)
        .map_err(|Shortage { ready, needed }| events::stable_not_ready(argo, ready, needed))?;
    Ok(Some(Action::SwitchToStable))
}

/// How many Pods are ready, and how many the traffic needs.
struct Shortage {
    ready: usize,
    needed: usize,
}

/// Checks that `release` can take all traffic, which needs `spec.replicas` ready Pods or as many as
/// the largest active group, whichever is lower.
fn check_capacity(
    argo: &Releases,
    service: &ServiceState,
    release: &Release,
) -> Result<(), Shortage> {
    let ready = match service.group(&release.group) {
        // The registry reports a torn-down group's instances as draining until it gets traffic, so
        // use the ready count from Kubernetes.
        Some(group) if group.state() == GroupState::Retiring => release.ready,
        group => group.map_or(0, |group| group.ready as usize),
    };

    let largest_active_size = service
        .status
        .groups
        .iter()
        .filter(|group| service.weight(&group.name) > 0)
        .map(|group| group.ready as usize)
        .max();
    let needed = argo
        .replicas
        .min(largest_active_size.unwrap_or_default())
        .max(1);

    let share = f64::from(service.weight(&release.group)) / f64::from(TOTAL_BASIS_POINTS);
    let error_rate = service.status.totals.and_then(|totals| totals.error_rate());
    if ready == 0 || !can_take_all_traffic(ready as f64 / needed as f64, share, error_rate) {
        return Err(Shortage { ready, needed });
    }
    Ok(())
}

/// Applies the registry's rule for a small rollback target to a release that has `capacity` for a
/// fraction of the traffic, and already serves `share` of it.
///
/// Unlike an operator's rollback, a switch waits if the error rate is unknown.
fn can_take_all_traffic(capacity: f64, share: f64, error_rate: Option<f64>) -> bool {
    let excess = 1.0 - capacity.max(share);
    excess <= EXCESS_MAX || error_rate.is_some_and(|rate| excess <= rate)
}

/// Decides the next action once the new release receives all traffic.
///
/// Argo stays paused until the old release is torn down, which keeps the old Pods available for a
/// rollback.
fn decide_finish(argo: &Releases, service: &ServiceState) -> Next {
    match service.group(&argo.stable.group) {
        Some(group) if !matches!(group.state(), GroupState::Retiring | GroupState::RolledBack) => {}
        None if argo.stable.ready > 0 => return Ok(None),
        _ => return Ok(Some(Action::ResumeArgo)),
    }

    if let Some(completed) = service.completed_rollout() {
        if completed.teardown_in.is_some() {
            return Ok(None);
        }
        if completed.plan().teardown_after.is_some() && completed.cause() != RolloutCause::Operator
        {
            return Err(events::action_required(
                argo,
                "The rollout canceled the old release's teardown",
            ));
        }
    }

    // The registry rejects the teardown in this state, which a forced switch can lead to.
    let analysis = service
        .status
        .deploy
        .as_ref()
        .map(|deploy| deploy.analysis());
    if analysis == Some(DeployAnalysis::Stopped) {
        return Err(events::unproven(argo));
    }

    let planned_delay = argo
        .plan
        .as_ref()
        .ok()
        .and_then(|plan| plan.teardown_after());
    let delay = planned_delay.unwrap_or(TEARDOWN_AFTER);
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
            &format!("An alarm is blocking the teardown: {}", alarm.message),
        )),
        None => Ok(Some(Action::TearDownStable)),
    }
}

#[cfg(test)]
mod tests;
