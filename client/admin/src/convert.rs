//! Converts wire messages of the admin API.

use std::time::{Duration, SystemTime};

use trimtab_proto::v1 as wire;

use crate::change::{
    Adjustment, AdjustmentOutcome, CanaryShare, ChangeKind, ChangeOptions, InstanceAdjustment,
    RollbackTarget, RouteChange, ServiceShift, ShiftOutcome, ShiftTarget, Teardown, Undo,
};
use crate::mass_expiry::MassExpiry;
use crate::progress::{AckProgress, Laggard};
use crate::route::{CurrentRoute, Route};
use crate::service_status::{
    CallerBehind, DrainedInstance, GroupState, GroupStatus, Instance, InstanceDetail,
    InstanceStatus, ServiceStatus, ServiceSummary, ServiceView, StockCaller, ViewGroup,
};
use trimtab_client::Error;
use trimtab_client::policy::Policy;

pub(crate) mod cluster;

/// The first second of the year 10000. RFC 3339 cannot represent it.
const LAST_SECOND: i64 = 253_402_300_800;

// === requests ===

/// Converts the options of a change for all its attempts. `started` is the revision at which the
/// change started.
pub(crate) fn options_to_wire(options: &ChangeOptions, started: u64) -> wire::ChangeOptions {
    let random_id = || format!("{:032x}", rand::random::<u128>());
    wire::ChangeOptions {
        actor: options.actor.clone(),
        reason: options.reason.clone(),
        dry_run: options.dry_run,
        force: options.force,
        retry: options.retry,
        request_id: options.request_id.clone().unwrap_or_else(random_id),
        started_at_revision: Some(started),
    }
}

pub(crate) fn shift_to_wire(shift: &ServiceShift) -> wire::ServiceShift {
    use wire::service_shift::Target;
    let target = match &shift.target {
        ShiftTarget::Keep => None,
        ShiftTarget::Weights(weights) => Some(Target::Weights(wire::Weights {
            weights: weights
                .iter()
                .filter(|(_, basis_points)| **basis_points > 0)
                .map(|(group, basis_points)| wire::GroupWeight {
                    group: group.clone(),
                    basis_points: *basis_points,
                })
                .collect(),
        })),
        ShiftTarget::SwitchTo(group) => Some(Target::SwitchTo(group.clone())),
        ShiftTarget::Canary { group, share } => Some(Target::Canary(wire::Canary {
            group: group.clone(),
            basis_points: match share {
                CanaryShare::Even => None,
                CanaryShare::BasisPoints(basis_points) => Some(*basis_points),
            },
        })),
    };
    wire::ServiceShift {
        service: shift.service.clone(),
        target,
        expected_route_revision: shift.expected_route_revision,
        min_ready: shift.min_ready,
        policy: shift.policy.as_ref().map(wire::RoutePolicy::from),
    }
}

pub(crate) fn rollback_to_wire(target: &RollbackTarget) -> wire::RollbackTarget {
    use wire::rollback_target::Undo as Wire;
    wire::RollbackTarget {
        service: target.service.clone(),
        undo: match &target.undo {
            Undo::LastGroup => None,
            Undo::Group(group) => Some(Wire::Group(group.clone())),
            Undo::LastChange => Some(Wire::LastChange(true)),
            Undo::Since(revision) => Some(Wire::ToRevision(*revision)),
        },
        expected_route_revision: target.expected_route_revision,
    }
}

/// Converts a teardown. The options are not set.
pub(crate) fn teardown_to_wire(teardown: &Teardown) -> Result<wire::TeardownRequest, Error> {
    Ok(wire::TeardownRequest {
        service: teardown.service.clone(),
        group: teardown.group.clone(),
        expected_route_revision: teardown.expected_route_revision,
        quiet: duration_to_wire("quiet", teardown.quiet)?,
        options: None,
        end_streams_after: duration_to_wire("end_streams_after", teardown.end_streams_after)?,
    })
}

/// Converts an adjustment. The options are not set.
pub(crate) fn adjustment_to_wire(
    adjustment: &InstanceAdjustment,
) -> Result<wire::AdjustInstanceRequest, Error> {
    use wire::adjust_instance_request::Adjustment as Wire;
    let drain_for = match adjustment.adjustment {
        Adjustment::Drain(limit) => limit,
        _ => None,
    };
    Ok(wire::AdjustInstanceRequest {
        service: adjustment.service.clone(),
        instance_id: adjustment.instance_id.clone(),
        adjustment: Some(match adjustment.adjustment {
            Adjustment::Drain(_) => Wire::Drain(true),
            Adjustment::Undrain => Wire::Drain(false),
            Adjustment::Capacity(capacity) => Wire::Capacity(capacity),
        }),
        options: None,
        expected_route_revision: adjustment.expected_route_revision,
        drain_for: duration_to_wire("drain_for", drain_for)?,
    })
}

fn duration_to_wire(
    name: &str,
    duration: Option<Duration>,
) -> Result<Option<prost_types::Duration>, Error> {
    let duration = duration.map(prost_types::Duration::try_from).transpose();
    duration.map_err(|_| Error::Invalid(format!("{name} is too long")))
}

// === responses: changes ===

pub(crate) fn route(wire: wire::Route) -> Route {
    Route {
        weights: wire
            .weights
            .into_iter()
            .map(|weight| (weight.group, weight.basis_points))
            .collect(),
        policy: Policy::from(&wire.policy.unwrap_or_default()),
        salt: wire.salt,
    }
}

pub(crate) fn current_route(service: &str, wire: wire::GetRouteResponse) -> CurrentRoute {
    CurrentRoute {
        service: service.to_owned(),
        route_revision: wire.route_revision,
        route: route(wire.route.unwrap_or_default()),
        possibly_stale: wire.possibly_stale,
    }
}

/// Converts the response to a shift or a rollback.
pub(crate) fn shift_outcome(
    revision: u64,
    changes: Vec<wire::RouteChange>,
    warnings: Vec<String>,
    dry_run: bool,
) -> ShiftOutcome {
    ShiftOutcome {
        revision,
        dry_run,
        changes: route_changes(changes),
        warnings,
    }
}

pub(crate) fn route_changes(wire: Vec<wire::RouteChange>) -> Vec<RouteChange> {
    wire.into_iter().map(route_change).collect()
}

fn route_change(wire: wire::RouteChange) -> RouteChange {
    RouteChange {
        kind: change_kind(wire.kind()),
        service: wire.service,
        revision: wire.revision,
        at: wire.at.and_then(timestamp),
        actor: wire.actor,
        identity: identity(wire.identity),
        reason: wire.reason,
        subject: (!wire.subject.is_empty()).then_some(wire.subject),
        before: wire.before.map(route),
        after: route(wire.after.unwrap_or_default()),
        restored_revision: (wire.restored_revision != 0).then_some(wire.restored_revision),
        request_id: wire.request_id,
    }
}

fn identity(wire: String) -> Option<String> {
    (!wire.is_empty()).then_some(wire)
}

fn change_kind(wire: wire::ChangeKind) -> ChangeKind {
    match wire {
        wire::ChangeKind::Created => ChangeKind::Created,
        wire::ChangeKind::Canary => ChangeKind::Canary,
        wire::ChangeKind::Shift => ChangeKind::Shift,
        wire::ChangeKind::Switch => ChangeKind::Switch,
        wire::ChangeKind::Rollback => ChangeKind::Rollback,
        wire::ChangeKind::Policy => ChangeKind::Policy,
        wire::ChangeKind::Recovered => ChangeKind::Recovered,
        wire::ChangeKind::Teardown => ChangeKind::Teardown,
        wire::ChangeKind::Drain => ChangeKind::Drain,
        wire::ChangeKind::Undrain => ChangeKind::Undrain,
        wire::ChangeKind::Capacity => ChangeKind::Capacity,
        wire::ChangeKind::Unspecified => ChangeKind::Unknown,
    }
}

pub(crate) fn adjustment_outcome(
    wire: wire::AdjustInstanceResponse,
    dry_run: bool,
) -> AdjustmentOutcome {
    AdjustmentOutcome {
        revision: wire.revision,
        dry_run,
        instance: wire.instance.map(instance),
        warnings: wire.warnings,
    }
}

pub(crate) fn ack_progress(wire: wire::AcksResponse) -> AckProgress {
    AckProgress {
        watchers: wire.watchers,
        confirmed: wire.confirmed,
        laggards: wire.laggards.into_iter().map(laggard).collect(),
        unreachable_replicas: wire.unreachable_replicas,
        absent: wire.absent,
        complete: wire.complete,
        warnings: wire.warnings,
    }
}

fn laggard(wire: wire::Laggard) -> Laggard {
    Laggard {
        watcher_id: wire.watcher_id,
        name: wire.name,
        replica_id: wire.replica_id,
        service: wire.service,
        revision: wire.revision,
        kind: wire.kind,
    }
}

// === responses: services ===

pub(crate) fn service_summary(wire: wire::ServiceSummary) -> ServiceSummary {
    ServiceSummary {
        service: wire.service,
        revision: wire.revision,
        groups: wire.groups,
        instances: wire.instances,
        ready: wire.ready,
    }
}

pub(crate) fn service_view(wire: wire::View, possibly_stale: bool) -> ServiceView {
    ServiceView {
        service: wire.service,
        revision: wire.revision,
        route_revision: wire.route_revision,
        route: route(wire.route.unwrap_or_default()),
        groups: wire.groups.into_iter().map(view_group).collect(),
        instances: wire.instances.into_iter().map(instance).collect(),
        possibly_stale,
    }
}

fn view_group(wire: wire::Group) -> ViewGroup {
    ViewGroup {
        state: group_state(wire.state()),
        name: wire.name,
    }
}

fn group_state(wire: wire::GroupState) -> GroupState {
    match wire {
        wire::GroupState::Dark => GroupState::Dark,
        wire::GroupState::Active => GroupState::Active,
        wire::GroupState::Standby => GroupState::Standby,
        wire::GroupState::RolledBack => GroupState::RolledBack,
        wire::GroupState::Retiring => GroupState::Retiring,
        wire::GroupState::Unspecified => GroupState::Unknown,
    }
}

fn instance(wire: wire::Instance) -> Instance {
    Instance {
        status: instance_status(wire.status()),
        id: wire.id,
        group: wire.group,
        address: wire.address,
        zone: wire.zone,
        capacity: wire.capacity,
        metadata: wire.metadata,
        tls_identity: Some(wire.tls_identity).filter(|identity| !identity.is_empty()),
    }
}

fn instance_status(wire: wire::InstanceStatus) -> InstanceStatus {
    match wire {
        wire::InstanceStatus::Starting => InstanceStatus::Starting,
        wire::InstanceStatus::Ready => InstanceStatus::Ready,
        wire::InstanceStatus::Suspect => InstanceStatus::Suspect,
        wire::InstanceStatus::Draining => InstanceStatus::Draining,
        wire::InstanceStatus::Unspecified => InstanceStatus::Unknown,
    }
}

pub(crate) fn service_status(wire: wire::DescribeResponse) -> ServiceStatus {
    ServiceStatus {
        service: wire.service,
        revision: wire.revision,
        route_revision: wire.route_revision,
        route: route(wire.route.unwrap_or_default()),
        fallback_route: wire.fallback_route.map(route),
        registers_within: wire.registers_within.and_then(duration),
        groups: wire.groups.into_iter().map(group_status).collect(),
        instances: wire.instances.into_iter().map(instance_detail).collect(),
        watchers: wire.watchers,
        watchers_confirmed: wire.watchers_confirmed,
        unreachable_replicas: wire.unreachable_replicas,
        window: wire.window.and_then(duration).unwrap_or_default(),
        alarms: wire.alarms,
        warnings: wire.warnings,
        mass_expiries: wire.mass_expiries.into_iter().map(mass_expiry).collect(),
        stock_callers: wire.stock_callers.into_iter().map(stock_caller).collect(),
        stock_callers_total: wire.stock_callers_total,
        no_instance_calls: wire.no_instance_calls,
        settles_within: wire.settles_within.and_then(duration),
        callers_behind: wire.callers_behind.into_iter().map(caller_behind).collect(),
        drained: wire.drained.into_iter().map(drained_instance).collect(),
        possibly_stale: wire.possibly_stale,
    }
}

fn caller_behind(wire: wire::CallerBehind) -> CallerBehind {
    CallerBehind {
        watcher_id: wire.watcher_id,
        name: wire.name,
        kind: wire.kind,
        replica_id: wire.replica_id,
        revision: wire.revision,
        behind_for: wire.behind_for.and_then(duration),
    }
}

fn drained_instance(wire: wire::DrainedInstance) -> DrainedInstance {
    DrainedInstance {
        instance_id: wire.instance_id,
        is_registered: wire.is_registered,
        at: wire.at.and_then(timestamp),
        actor: wire.actor,
        identity: identity(wire.identity),
        reason: wire.reason,
        until: wire.until.and_then(timestamp),
    }
}

fn stock_caller(wire: wire::StockCaller) -> StockCaller {
    StockCaller {
        watcher_id: wire.watcher_id,
        kind: wire.kind,
        name: wire.name,
        replica_id: wire.replica_id,
        revision: wire.revision,
        refusal: (!wire.refusal.is_empty()).then_some(wire.refusal),
    }
}

fn group_status(wire: wire::GroupStatus) -> GroupStatus {
    GroupStatus {
        state: group_state(wire.state()),
        name: wire.name,
        instances: wire.instances,
        ready: wire.ready,
        suspect: wire.suspect,
        starting: wire.starting,
        draining: wire.draining,
        ready_capacity: wire.ready_capacity,
        intended_basis_points: wire.intended_basis_points,
        observed_basis_points: wire.observed_basis_points,
        calls: wire.calls,
        errors: wire.errors,
        latency_mean: wire.latency_mean.and_then(duration),
        latency_p50: wire.latency_p50.and_then(duration),
        latency_p99: wire.latency_p99.and_then(duration),
        last_call_age: wire.last_call_age.and_then(duration),
        in_flight: wire.in_flight,
        streams_end_within: wire.streams_end_within.and_then(duration),
        gone_for: wire.gone_for.and_then(duration),
    }
}

fn instance_detail(wire: wire::InstanceDetail) -> InstanceDetail {
    InstanceDetail {
        instance: instance(wire.instance.unwrap_or_default()),
        lease: wire.lease,
        ttl: wire.ttl.and_then(duration).unwrap_or_default(),
        drained_by_operator: wire.drained_by_operator,
        capacity_override: (wire.capacity_override != 0).then_some(wire.capacity_override),
        errors: wire.errors,
    }
}

fn mass_expiry(wire: wire::MassExpiry) -> MassExpiry {
    MassExpiry {
        service: wire.service,
        zone: (!wire.zone.is_empty()).then_some(wire.zone),
        via_replica: (wire.via_replica != 0).then_some(wire.via_replica),
        delayed: wire.delayed,
        suspect: wire.suspect,
        leases: wire.leases,
        age: wire.age.and_then(duration).unwrap_or_default(),
        ends_in: wire.ends_in.and_then(duration).unwrap_or_default(),
        reason: wire.reason,
    }
}

// === times ===

/// Converts seconds since 1970. 0 means that there is no time.
pub(crate) fn seconds(seconds: u64) -> Option<SystemTime> {
    let is_valid = (1..LAST_SECOND.unsigned_abs()).contains(&seconds);
    is_valid.then(|| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds))
}

/// Returns `None` for a negative duration.
fn duration(wire: prost_types::Duration) -> Option<Duration> {
    trimtab_proto::duration::parse(&wire)
}

fn timestamp(wire: prost_types::Timestamp) -> Option<SystemTime> {
    (wire.seconds < LAST_SECOND)
        .then(|| SystemTime::try_from(wire).ok())
        .flatten()
        .filter(|at| *at >= SystemTime::UNIX_EPOCH)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_that_make_no_sense_are_left_out() {
        let at = |seconds| timestamp(prost_types::Timestamp { seconds, nanos: 0 });
        assert_eq!(at(0), Some(SystemTime::UNIX_EPOCH));
        assert_eq!(at(-1), None);
        assert_eq!(at(LAST_SECOND), None);
        assert_eq!(at(i64::MAX), None);
        assert!(at(LAST_SECOND - 1).is_some());
        let negative = prost_types::Duration {
            seconds: -1,
            nanos: 0,
        };
        assert_eq!(duration(negative), None);
    }

    #[test]
    fn a_group_with_no_weight_is_not_listed() {
        let target = ShiftTarget::Weights([("v1".into(), 10_000), ("v2".into(), 0)].into());
        let wire = shift_to_wire(&ServiceShift::new("catalog", target));
        let Some(wire::service_shift::Target::Weights(weights)) = wire.target else {
            panic!("{wire:?}");
        };
        let listed: Vec<_> = weights.weights.into_iter().map(|w| w.group).collect();
        assert_eq!(listed, ["v1"]);
    }

    #[test]
    fn value_of_a_newer_server_is_unknown() {
        let change = route_change(wire::RouteChange {
            kind: 99,
            ..Default::default()
        });
        assert_eq!(change.kind, ChangeKind::Unknown);
        assert_eq!(change.restored_revision, None);
    }
}
