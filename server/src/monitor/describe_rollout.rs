//! Describes a rollout from its replicated state and a checkpoint (pure).

use std::time::Duration;

use trimtab_proto::internal::v1::{RolloutCheckpoint, ServiceCheckpoint};
use trimtab_proto::v1::{self, CanaryAnalysis, RolloutTarget};
use trimtab_registry::group::GroupState;
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::rollout::{Canary, Cause, Phase, Rollout, State};
use trimtab_registry::service::Service;
use trimtab_registry::state::Registry;
use trimtab_rollout::{
    Step, cause_to_wire, interval, is_for_current_step, short_interval_warning, stored_checkpoint,
};

use crate::convert;

/// Minimum number of instances that canary analysis needs to tell a faulty machine from a bad
/// release.
const RECOMMENDED_INSTANCES: u32 = 3;

/// Describes a rollout, restricted to one service if `only` is set. `current` is the leader's
/// latest checkpoint, if available.
pub(crate) fn describe(
    registry: &Registry,
    rollout: &Rollout,
    current: Option<RolloutCheckpoint>,
    only: Option<&ServiceName>,
) -> v1::Rollout {
    let checkpoint = display_checkpoint(rollout, current);

    let analysis = |service: &ServiceCheckpoint| match rollout.state() {
        State::Completed => service.bake.clone().map(|bake| CanaryAnalysis {
            // Operators check this before rolling back, so it must not date from the bake.
            control_problem: current_control_problem(&checkpoint, service),
            ..bake
        }),
        _ => service.analysis.clone().filter(|analysis| {
            checkpoint.progress().elapsed_intervals > 0 && !analysis.signals.is_empty()
        }),
    };
    let canaries = rollout
        .canaries
        .iter()
        .enumerate()
        .filter(|(_, canary)| only.is_none_or(|only| *only == canary.service));
    let targets = canaries.clone().map(|(index, canary)| RolloutTarget {
        analysis: checkpoint.services.get(index).and_then(analysis),
        ..describe_target(registry, canary)
    });

    let plan = &rollout.plan;
    let mut warnings = Vec::new();
    if rollout.is_live() {
        warnings.extend(canaries.filter_map(|(_, canary)| few_instances_warning(registry, canary)));
        warnings.extend(short_interval_warning(plan));
    }

    let time = |intervals: u32| interval(plan).saturating_mul(intervals);
    let step_time = |step| convert::duration(time(Step::new(plan, step).intervals));
    let teardown_in = time_until_teardown(rollout, time(checkpoint.progress().elapsed_intervals));

    let (cause, message) = explain_state(rollout, &checkpoint);
    v1::Rollout {
        id: rollout.id.0,
        state: convert::rollout_state(rollout.state()).into(),
        cause: cause.into(),
        message,
        targets: targets.collect(),
        plan: Some(convert::rollout_plan(plan)),
        step: rollout.step(),
        step_elapsed: Some(convert::duration(time(
            checkpoint.progress().counted_intervals,
        ))),
        step_time: rollout.step().map(step_time),
        started_at: Some(convert::timestamp(rollout.started_at)),
        changed_at: Some(convert::timestamp(rollout.changed_at)),
        actor: rollout.author.actor.to_string(),
        identity: rollout.author.identity.to_string(),
        reason: rollout.reason.to_string(),
        step_started_at: rollout
            .step()
            .map(|_| convert::timestamp(rollout.step_started_at)),
        can_step_back: rollout.phase == Phase::Monitoring
            && trimtab_rollout::monitors_service(&checkpoint),
        stepped_back_from_basis_points: rollout.stepped_back_from().map(|step| plan.share(step)),
        route_revision: rollout.route_revision.0,
        teardown_in: teardown_in.map(convert::duration),
        warnings,
    }
}

fn current_control_problem(checkpoint: &RolloutCheckpoint, service: &ServiceCheckpoint) -> String {
    if let Some(failure) = checkpoint.control_failure() {
        return failure.message.clone();
    }
    let analysis = service.analysis.as_ref();
    analysis.map_or_else(String::new, |analysis| analysis.control_problem.clone())
}

/// Returns the time remaining until the teardown, or `None` if none is scheduled.
fn time_until_teardown(rollout: &Rollout, elapsed: Duration) -> Option<Duration> {
    if !rollout.awaits_teardown {
        return None;
    }
    let seconds = rollout.plan.teardown_after_seconds?;
    Some(Duration::from_secs(seconds.into()).saturating_sub(elapsed))
}

/// Selects the checkpoint to display and clears any outdated values.
fn display_checkpoint(rollout: &Rollout, current: Option<RolloutCheckpoint>) -> RolloutCheckpoint {
    let mut checkpoint = match current {
        Some(current) if rollout.is_open() => current,
        _ => stored_checkpoint(rollout),
    };

    // Hide the checkpoint's progress if it's outdated: either it belongs to another step, or an
    // operator ended the rollout without completing it. An operator's action doesn't store a new
    // checkpoint, so the last one could be a minute old.
    let is_ended_by_operator = !rollout.is_live() && rollout.finding.cause == Cause::Operator;
    let is_other_step = !is_for_current_step(checkpoint.progress(), rollout);
    if is_other_step || (is_ended_by_operator && rollout.state() != State::Completed) {
        checkpoint.progress = None;
    }
    checkpoint
}

/// Returns the cause and message that explain a rollout's state.
///
/// Both `rollout.finding` and `checkpoint.waits_for` can supply an explanation. The checkpoint's is
/// preferred because its numbers are more recent.
fn explain_state(rollout: &Rollout, checkpoint: &RolloutCheckpoint) -> (v1::RolloutCause, String) {
    let cause = cause_to_wire(rollout.finding.cause);
    let message = &rollout.finding.message;
    let Some(waits_for) = &checkpoint.progress().waits_for else {
        // Once the current step has data, stop showing the message that explains why the rollout
        // stepped back.
        if rollout.state() == State::Progressing && checkpoint.progress().elapsed_intervals > 0 {
            return (v1::RolloutCause::None, String::new());
        }
        return (cause, message.clone());
    };

    let latest_message = &waits_for.message;
    match rollout.state() {
        State::Starting | State::Progressing | State::Held => {
            (waits_for.cause(), latest_message.clone())
        }
        State::Paused => (
            cause,
            format!("{message}. If resumed, it would still wait: {latest_message}"),
        ),
        State::Completed
            if rollout.phase == Phase::Monitoring
                && waits_for.cause() != v1::RolloutCause::None =>
        {
            // The bake's verdict would only bury the current problem.
            (waits_for.cause(), latest_message.clone())
        }
        State::Completed if rollout.awaits_teardown => (
            cause,
            format!("{message}. Teardown is pending: {latest_message}"),
        ),
        _ => (cause, message.clone()),
    }
}

fn describe_target(registry: &Registry, canary: &Canary) -> RolloutTarget {
    let service = registry.service(&canary.service);
    RolloutTarget {
        service: canary.service.to_string(),
        canary: canary.group.to_string(),
        controls: canary.controls.iter().map(ToString::to_string).collect(),
        basis_points: registry.canary_weight(canary),
        can_roll_back: service.is_some_and(|service| can_roll_back(service, canary)),
        analysis: None,
    }
}

/// Returns whether the controls could take all traffic. Ready instances aren't enough, because a
/// control that was torn down and then restarted is no longer a rollback target.
fn can_roll_back(service: &Service, canary: &Canary) -> bool {
    let is_available = |control: &GroupName| {
        let state = service.group_state(control);
        matches!(state, Some(GroupState::Active | GroupState::Standby))
    };
    canary.controls.iter().any(is_available) && service.check_control(canary).is_ok()
}

fn few_instances_warning(registry: &Registry, canary: &Canary) -> Option<String> {
    let Canary { service, group, .. } = canary;
    let instances = registry.service(service)?.group(group)?.instances;
    if instances >= RECOMMENDED_INSTANCES {
        return None;
    }

    Some(format!(
        "{service} {group} has fewer than {RECOMMENDED_INSTANCES} instances, so a faulty machine \
         can look like a bad release"
    ))
}
