//! Builds the description of a service for operators: groups, shares, load, alarms.

use std::collections::BTreeMap;
use std::time::Duration;

use tonic::Status;
use trimtab_load::load::Load;
use trimtab_load::rate::Rate;
use trimtab_load::service_load::{ClusterLoad, ServiceLoad};
use trimtab_proto::calls::Outcome;
use trimtab_proto::internal::v1::{CallerAck, TablePeriod};
use trimtab_proto::v1::{
    DescribeRequest, DescribeResponse, GroupStatus, InstanceDetail, ServiceTotals, ThirdPartyCaller,
};
use trimtab_registry::group::{GroupState, Tally};
use trimtab_registry::instance::Instance;
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::route::WHOLE;
use trimtab_registry::service::Service;
use trimtab_registry::state::Registry;
use trimtab_registry::view::ServiceView;

use crate::callers::cluster_acks::ClusterAcks;
use crate::callers::connected::acked_revisions::CallerCount;
use crate::convert;
use crate::errors::from_invalid;
use crate::monitor::Monitor;
use crate::monitor::alarms::callers::CallerFacts;
use crate::monitor::alarms::{self, other_replicas};
use crate::monitor::callers_behind;
use crate::monitor::service_details::ServiceDetails;
use crate::monitor::service_health;
use crate::monitor::stored_state::StoredState;
use crate::monitor::unsupported_settings;
use crate::raft::transport::query::ASK_TIMEOUT;
use crate::wall_clock;

const THIRD_PARTY_CALLERS_MAX: usize = 100;
const STATUSES_MAX: usize = 10;

impl Monitor {
    /// Describes one service, with the callers and load of all replicas.
    pub(crate) async fn describe(
        &self,
        request: DescribeRequest,
    ) -> Result<DescribeResponse, Status> {
        let service = ServiceName::parse(&request.service).map_err(from_invalid)?;
        self.cluster.require_caught_up()?;
        let possibly_stale = self.cluster.possibly_stale();
        // One copy, so that the route and the rollout are those of one revision.
        let (name, now_ms) = (service.clone(), wall_clock::now_ms());
        let read =
            move |registry: &Registry| (registry.clone(), StoredState::of(registry, &name, now_ms));
        let (registry, stored) = self.cluster.raft.read(read).await?;
        let view = registry.service(&service).and_then(Service::view);
        let view = view.ok_or_else(|| self.cluster.unknown_service(&service))?;
        let services = std::slice::from_ref(&service);
        let (callers, load, facts, live_rollout) = tokio::join!(
            self.callers.ack_collector.collect(services),
            self.callers
                .poll_load(Some(services), TablePeriod::Recent, ASK_TIMEOUT),
            other_replicas::collect(self, services, false),
            self.live_rollout_of(&registry, &service),
        );
        let _describing = self.describing.lock().await;
        let details = ServiceDetails::new(self, &service, stored, facts.mass_expiries);
        let (load, part_of) = (load.recent(), |caller: &CallerAck| {
            self.callers.part_of(caller)
        });
        let mut described = describe(&view, &callers, load.of(&service), &details, part_of);
        alarms::causes::add(
            &mut described,
            &load.failing_dependencies,
            &registry,
            now_ms,
        );
        described
            .alarms
            .splice(0..0, alarms::replica::for_services(self, possibly_stale));
        let silent = alarms::sources::of_service(&view, &facts.silent_sources, details.now_ms);
        described.alarms.extend(silent);
        alarms::sort(&mut described.alarms);
        for (status, (group, _)) in described.groups.iter_mut().zip(&view.groups) {
            let left = (self.instances.keepalives).drain_left(&(service.clone(), group.clone()));
            status.streams_end_within = left.map(convert::duration);
        }
        Ok(DescribeResponse {
            possibly_stale,
            drained: details.stored.drained,
            rollout: live_rollout.or(details.stored.rollout),
            ..described
        })
    }

    /// The recent calls to some services, from the replicas that answer `within` this time.
    pub(crate) async fn load(&self, services: &[ServiceName], within: Duration) -> ClusterLoad {
        self.callers
            .poll_load(Some(services), TablePeriod::Unspecified, within)
            .await
            .recent()
    }

    /// The parts of a service's state that are not in its view.
    pub(super) async fn stored(&self, service: &ServiceName) -> StoredState {
        let (name, now_ms) = (service.clone(), wall_clock::now_ms());
        let read = move |registry: &Registry| StoredState::of(registry, &name, now_ms);
        self.cluster.raft.read(read).await.unwrap_or_default()
    }
}

fn describe(
    view: &ServiceView,
    cluster: &ClusterAcks,
    load: &ServiceLoad,
    details: &ServiceDetails,
    part_of: impl Fn(&CallerAck) -> String,
) -> DescribeResponse {
    let service = std::slice::from_ref(&view.service);
    let acks = cluster.acks(service, view.route_revision.0);
    let third_party = third_party_callers(&view.service, cluster);
    let behind = callers_behind::list(&acks, &details.stored.changes);
    let mut rejecting = third_party
        .iter()
        .filter(|caller| !caller.refusal.is_empty());
    let mut count = CallerCount {
        callers: acks.callers,
        confirmed: acks.confirmed(),
        rejecting: rejecting.clone().count(),
        ..CallerCount::default()
    };
    for caller in &acks.laggards {
        count.add_behind(&caller.kind, caller.revision);
    }
    let callers = CallerFacts {
        count,
        behind: &behind,
        rejection: rejecting.next().copied(),
    };
    let mut described = service_health::sum_up(overview(view, load, details, &callers));
    for (status, (group, _)) in described.groups.iter_mut().zip(&view.groups) {
        let in_flight = cluster.in_flight(&view.service, group);
        let calls = in_flight.iter().map(|(_, calls)| *calls);
        status.in_flight = calls.fold(0, u64::saturating_add);
        if let Some(table) = load.tables.get(&Some(group.clone())) {
            status.statuses = table.statuses(|outcome| outcome != Outcome::Success);
            status.statuses.truncate(STATUSES_MAX);
        }
    }
    let all: Vec<&CallerAck> = cluster.callers_of(&view.service).collect();
    // These alarms are about the registry. Without a quorum, one alarm about that is enough.
    if !details.is_cut_off {
        described.warnings = acks.warnings().collect();
        let unknown = alarms::callers::unknown(acks.reasons_to_wait.clone());
        described.alarms.extend(unknown);
    }
    DescribeResponse {
        instances: view
            .instances
            .iter()
            .map(|instance| detail(instance, load))
            .collect(),
        unsupported: unsupported_settings::list(&view.route, &all),
        unreachable_replicas: acks.unreachable.clone(),
        callers_behind: callers_behind::messages(&behind),
        third_party_callers_total: third_party.len() as u32,
        third_party_callers: third_party
            .into_iter()
            .take(THIRD_PARTY_CALLERS_MAX)
            .map(|caller| third_party_caller(caller, part_of(caller)))
            .collect(),
        ..described
    }
}

/// Describes a service without its instances and callers.
pub(crate) fn overview(
    view: &ServiceView,
    load: &ServiceLoad,
    details: &ServiceDetails,
    callers: &CallerFacts<'_>,
) -> DescribeResponse {
    let (loads, is_scraped) = (load.shown(), load.is_scraped());
    let load_of = |group: &GroupName| {
        let load = loads.get(&Some(group.clone()));
        load.copied().unwrap_or_default()
    };
    let is_settled = details.settles_within.is_zero();
    let groups = view.groups.iter();
    let by_weight = |group: &GroupName| {
        if is_scraped {
            load_of(group).calls
        } else {
            load.by_weight(&Some(group.clone()), |load| load.calls)
        }
    };
    // u128, because a caller can report huge counts.
    let calls_in_all: u128 = groups
        .clone()
        .map(|(group, _)| u128::from(by_weight(group)))
        .sum();
    let mut tallies: BTreeMap<&GroupName, Tally> = BTreeMap::new();
    for instance in view.instances.iter() {
        tallies.entry(instance.group()).or_default().count(instance);
    }
    let groups = groups.map(|(group, state)| {
        let tally = tallies.get(group).copied().unwrap_or_default();
        let state = if details.stored.retiring.contains(group) {
            GroupState::Retiring
        } else {
            *state
        };
        let status = group_status(group, state, tally, view.route.weights.get(group));
        let mut status = with_load(status, load_of(group));
        if is_scraped {
            status.latency_estimate = mean_latency(&load_of(group), true);
        }
        let share = (u128::from(by_weight(group)) * u128::from(WHOLE)).checked_div(calls_in_all);
        let share = share.and_then(|share| u32::try_from(share).ok());
        GroupStatus {
            direct_calls: status.calls.saturating_sub(by_weight(group)),
            observed_basis_points: share.filter(|_| is_settled),
            gone_for: details
                .stored
                .gone
                .get(group)
                .copied()
                .map(convert::duration),
            ..status
        }
    });
    let groups: Vec<GroupStatus> = groups.collect();
    let alarms = alarms::service::alarms(view, &groups, load, details, callers);
    let requests: Rate = loads.values().map(Rate::of_requests).sum();
    DescribeResponse {
        totals: Some(ServiceTotals {
            calls: requests.calls,
            errors: requests.faults,
            latency_mean: mean_latency(&loads.values().sum(), is_scraped),
            is_scraped,
            ..ServiceTotals::default()
        }),
        service: view.service.to_string(),
        revision: view.revision.0,
        route_revision: view.route_revision.0,
        route: Some(convert::route(&view.route)),
        fallback_route: view.fallback_route.as_deref().map(convert::route),
        groups,
        callers: callers.count.callers as u32,
        callers_confirmed: callers.count.confirmed as u32,
        window: Some(convert::duration(details.window)),
        settles_within: (!is_settled).then(|| convert::duration(details.settles_within)),
        registers_within: details.registers_within.map(convert::duration),
        no_instance_calls: loads.get(&None).map_or(0, |load| load.calls),
        alarms,
        mass_expiries: details.mass_expiries.clone(),
        rollout: details.stored.rollout.clone(),
        ..DescribeResponse::default()
    }
}

/// Callers that use xDS or DNS: first those that rejected a response, then the furthest behind.
fn third_party_callers<'a>(service: &ServiceName, cluster: &'a ClusterAcks) -> Vec<&'a CallerAck> {
    let third_party = |caller: &&CallerAck| !caller.kind.is_empty();
    let mut callers: Vec<&CallerAck> = cluster.callers_of(service).filter(third_party).collect();
    let is_named = |caller: &CallerAck| !caller.caller_id.is_empty();
    callers.sort_by_key(|caller| {
        (
            !is_named(caller),
            caller.refusal.is_empty(),
            caller.revision,
        )
    });
    callers
}

fn third_party_caller(caller: &CallerAck, part_of: String) -> ThirdPartyCaller {
    ThirdPartyCaller {
        part_of,
        caller_id: caller.caller_id.clone(),
        kind: caller.kind.clone(),
        name: caller.name.clone(),
        replica_id: caller.replica,
        revision: caller.revision,
        refusal: caller.refusal.clone(),
    }
}

/// Describes the instances of a group, without its load.
pub(super) fn group_status(
    group: &GroupName,
    state: GroupState,
    tally: Tally,
    weight: u32,
) -> GroupStatus {
    GroupStatus {
        name: group.to_string(),
        state: convert::kind_of_group(state).into(),
        instances: tally.instances,
        ready: tally.ready,
        suspect: tally.suspect,
        starting: tally.starting,
        draining: tally.draining,
        ready_capacity: tally.ready_capacity,
        intended_basis_points: weight,
        is_lost: weight > 0 && tally.ready == 0 && tally.starting == 0,
        ..GroupStatus::default()
    }
}

/// Scraped calls have the sum of their latencies, but no histogram.
fn mean_latency(load: &Load, is_scraped: bool) -> Option<prost_types::Duration> {
    let of_scraped = || {
        load.latency_total
            .checked_div(load.successes().try_into().ok()?)
    };
    let mean = if is_scraped {
        of_scraped()
    } else {
        load.mean_latency()
    };
    mean.filter(|mean| !mean.is_zero()).map(convert::duration)
}

fn with_load(status: GroupStatus, load: Load) -> GroupStatus {
    GroupStatus {
        calls: load.calls,
        errors: load.errors,
        client_errors: load.client_errors,
        unreachable: load.unreachable,
        latency_estimate: load.latency_estimate().map(convert::duration),
        latency_mean: load.mean_latency().map(convert::duration),
        last_call_age: load.last_call_age.map(convert::duration),
        latency_p50: load.latencies.quantile(0.5).map(convert::duration),
        latency_p99: load.latencies.quantile(0.99).map(convert::duration),
        ..status
    }
}

fn detail(instance: &Instance, load: &ServiceLoad) -> InstanceDetail {
    let of_group = load.instances.get(instance.group());
    let faults = of_group.and_then(|instances| instances.get(instance.id()));
    let has_lease = instance.origin().is_none();
    let ttl = Duration::from_millis(instance.ttl().as_millis());
    let not_ready = instance.not_ready.as_deref();
    let reason = match not_ready {
        Some(_) if has_lease && instance.suspect_since().is_some() => "its keepalives have stopped",
        Some(not_ready) => not_ready.reason.as_str(),
        None if instance.is_torn_down => "its group is being torn down",
        None => "",
    };
    InstanceDetail {
        not_ready_reason: reason.to_owned(),
        not_ready_since: not_ready.map(|not_ready| convert::timestamp(not_ready.since_ms)),
        errors: faults.map_or(0, |faults| faults.errors),
        instance: Some(convert::instance(instance)),
        lease: if has_lease { instance.lease.0 } else { 0 },
        ttl: has_lease.then(|| convert::duration(ttl)),
        origin: instance.origin().map(convert::origin),
        drained_by_operator: instance.force_drained,
        capacity_override: instance
            .capacity_override
            .map_or(0, |capacity| capacity.get()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::callers::views::fallback::testing::Catalog;

    fn caller(id: &str, kind: &str, revision: u64, refusal: &str) -> CallerAck {
        CallerAck {
            caller_id: id.to_owned(),
            name: format!("web-{id}"),
            replica: 1,
            kind: kind.to_owned(),
            revision,
            refusal: refusal.to_owned(),
            service: Catalog::name().to_string(),
            ..CallerAck::default()
        }
    }

    #[test]
    fn third_party_callers_with_rejections_come_first() {
        let mut cluster = ClusterAcks::default();
        let grpc = "gRPC Go 1.80";
        for caller in [
            caller("a", "", 1, ""),
            caller("b", grpc, 9, ""),
            caller("c", grpc, 3, ""),
            caller("d", grpc, 7, "no such policy"),
        ] {
            cluster.add_ack(caller);
        }
        let view = Catalog::with(&[("v1", 1)]).view();
        let described = describe(
            &view,
            &cluster,
            &ServiceLoad::default(),
            &ServiceDetails::default(),
            |_| String::new(),
        );
        let ids = described
            .third_party_callers
            .iter()
            .map(|caller| caller.caller_id.as_str());
        assert_eq!(ids.collect::<Vec<_>>(), ["d", "c", "b"]);
        assert_eq!(
            (described.callers, described.third_party_callers_total),
            (4, 3)
        );
        let alarm = "1 of the callers reject updates and keep their last configuration; \
                     \"web-d (gRPC Go 1.80)\": \"no such policy\"";
        assert_eq!(described.alarms[0].message, alarm);
    }

    #[test]
    fn number_of_third_party_callers_is_limited() {
        let mut cluster = ClusterAcks::default();
        for number in 0..150 {
            let caller = caller(&number.to_string(), "envoy 1.40", 1, "");
            cluster.add_ack(caller);
        }
        let view = Catalog::with(&[("v1", 1)]).view();
        let described = describe(
            &view,
            &cluster,
            &ServiceLoad::default(),
            &ServiceDetails::default(),
            |_| String::new(),
        );
        assert_eq!(described.third_party_callers.len(), THIRD_PARTY_CALLERS_MAX);
        assert_eq!(described.third_party_callers_total, 150);
    }
}
