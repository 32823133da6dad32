//! Describes a rollout from its replicated state and a checkpoint (pure).

use trimtab_proto::internal::v1::{RolloutCheckpoint, ServiceCheckpoint};
use trimtab_proto::v1::{self, Alarm, DeployStatus, RolloutTarget};
use trimtab_registry::group::GroupState;
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::rollout::{Canary, Rollout, State};
use trimtab_registry::service::Service;
use trimtab_registry::state::Registry;
use trimtab_rollout::status::ErrorRates;
use trimtab_rollout::{
    Step, cause_to_wire, current_checkpoint, interval, short_interval_warning, status,
};

use crate::convert;

/// Minimum number of instances that canary analysis needs to tell a faulty machine from a bad
/// release.
const RECOMMENDED_INSTANCES: u32 = 3;

/// Describes a rollout. `latest` is the leader's checkpoint, if available, and `alarms` are those
/// of the rollout's services.
pub(crate) fn describe(
    registry: &Registry,
    rollout: &Rollout,
    latest: Option<RolloutCheckpoint>,
    alarms: &[Alarm],
    error_rates: &ErrorRates,
) -> v1::Rollout {
    let checkpoint = current_checkpoint(rollout, latest);
    let status = status::for_rollout(registry, rollout, &checkpoint, alarms, error_rates);
    with_status(registry, rollout, &checkpoint, status, None)
}

/// Describes a rollout whose status is known, restricted to one service if `only` is set.
pub(super) fn with_status(
    registry: &Registry,
    rollout: &Rollout,
    checkpoint: &RolloutCheckpoint,
    status: DeployStatus,
    only: Option<&ServiceName>,
) -> v1::Rollout {
    let analysis = |service: &ServiceCheckpoint| match rollout.state() {
        State::Completed => service.bake.clone(),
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
    let teardown_in = status::time_until_teardown(rollout, checkpoint);

    let finding = status::explain(rollout, checkpoint);
    v1::Rollout {
        id: rollout.id.0,
        state: convert::rollout_state(rollout.state()).into(),
        cause: cause_to_wire(finding.cause).into(),
        message: finding.message(),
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
        stepped_back_from_basis_points: rollout.stepped_back_from().map(|step| plan.share(step)),
        route_revision: rollout.route_revision.0,
        teardown_in: teardown_in.map(convert::duration),
        warnings,
        status: Some(status),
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
