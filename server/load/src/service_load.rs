//! A service's traffic during a period, broken down by group, instance and caller identity.

use std::collections::BTreeMap;

use trimtab_proto::internal::v1::LoadTotals;
use trimtab_registry::name::{GroupName, InstanceId, ServiceName};
use trimtab_registry::replica::ReplicaId;

use crate::causes::FailedRequests;
use crate::dependencies::Requests;
use crate::load::{Load, TargetGroup, parse_target_group};
use crate::rate::{Fault, Rate};
use crate::samples::Samples;
use crate::table::Table;

/// The name shared by all callers that have no certificate, and either don't say which service they
/// belong to or can't be believed. It isn't a valid identity or service name.
pub const UNIDENTIFIED_CALLERS: &str = "unidentified callers";

/// Traffic to the polled services in the last [`LOAD_WINDOW`](crate::load::LOAD_WINDOW).
#[derive(Clone, Debug, Default)]
pub struct ClusterLoad {
    pub(crate) services: BTreeMap<String, ServiceLoad>,
    /// Replicas that didn't respond, and whose callers' reports are therefore missing.
    pub unreachable: Vec<ReplicaId>,
    /// Failed requests between all services, including those that weren't polled.
    pub failed_requests: FailedRequests,
}

/// Traffic to one service.
#[derive(Clone, Debug, Default)]
pub struct ServiceLoad {
    /// Traffic per group. In a [`ClusterLoad`], this covers all requests. In a
    /// [`Period`](crate::poll::Period), it only covers those routed by weight.
    pub groups: BTreeMap<TargetGroup, Load>,
    /// Traffic per group that was routed by group name or by rule, rather than by weight.
    pub routed_by_name: BTreeMap<TargetGroup, Load>,
    /// The traffic in `groups` by method and status, from callers that report this breakdown.
    pub method_tables: BTreeMap<TargetGroup, Table>,
    /// Response samples per group. Only collected during rollouts.
    pub samples: BTreeMap<TargetGroup, Samples>,
    /// The traffic in `groups` by instance, from callers that report this breakdown. Outside a
    /// rollout, it's only collected for services with recent faults.
    pub instances: BTreeMap<GroupName, BTreeMap<InstanceId, Load>>,
    /// The traffic per instance that `instances` leaves out because it wasn't routed by weight.
    pub instances_by_name: BTreeMap<GroupName, BTreeMap<InstanceId, Load>>,
    /// The service's error rate in the minutes before this traffic was measured.
    pub prior_error_rate: Rate,
    /// Traffic from each caller identity that reported faults. Identities come from client
    /// certificates, so this is empty without TLS.
    pub identities: BTreeMap<String, BTreeMap<TargetGroup, Load>>,
    /// Each caller's part of this traffic, keyed by its identity or, without TLS, its service. Only
    /// collected during rollouts. Its tables and instances only include unsuccessful requests.
    pub callers: BTreeMap<String, ServiceLoad>,
    /// Outgoing requests by group and dependency. Only collected during rollouts.
    pub outgoing: BTreeMap<(GroupName, ServiceName), Requests>,
    /// Traffic that a rollout scraped from instance metrics because callers don't report it.
    pub scraped: BTreeMap<TargetGroup, Load>,
}

/// How callers chose a request's group.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(crate) enum Routing {
    ByWeight,
    /// By group name or by rule.
    ByName,
}

static NO_LOAD: ServiceLoad = ServiceLoad {
    groups: BTreeMap::new(),
    routed_by_name: BTreeMap::new(),
    method_tables: BTreeMap::new(),
    samples: BTreeMap::new(),
    instances: BTreeMap::new(),
    instances_by_name: BTreeMap::new(),
    prior_error_rate: Rate {
        requests: 0,
        faults: 0,
    },
    identities: BTreeMap::new(),
    callers: BTreeMap::new(),
    outgoing: BTreeMap::new(),
    scraped: BTreeMap::new(),
};

impl ClusterLoad {
    /// Returns a service's load, which is empty if it had no traffic.
    pub fn for_service(&self, service: &ServiceName) -> &ServiceLoad {
        self.services.get(service.as_str()).unwrap_or(&NO_LOAD)
    }

    /// Returns the load of every service that had traffic.
    pub fn services(&self) -> impl Iterator<Item = &ServiceLoad> {
        self.services.values()
    }
}

impl ServiceLoad {
    /// Adds `load` and `table` to the group, instance or identity that `row` names. Does nothing if
    /// the names are invalid.
    pub(crate) fn merge_row(
        &mut self,
        row: &LoadTotals,
        load: Load,
        table: &Table,
        routing: Routing,
    ) {
        let Ok(target) = parse_target_group(&row.group) else {
            return;
        };

        if !row.instance_id.is_empty() {
            if let (Some(group), Ok(id)) = (target, InstanceId::parse(&row.instance_id))
                && (load.requests > 0 || load.has_faults())
            {
                merge_load(self.instances.entry(group).or_default(), id, load);
            }
        } else if row.is_scraped {
            merge_load(&mut self.scraped, target, load);
        } else if row.identity.is_empty() {
            self.prior_error_rate = self.prior_error_rate.merge(Rate {
                requests: row.earlier_requests,
                faults: row.earlier_errors,
            });
            self.merge_group(target, load, table, routing);
        } else if load.requests > 0 || load.unreachable > 0 {
            let groups = self.identities.entry(row.identity.clone()).or_default();
            merge_load(groups, target, load);
        }
    }

    fn merge_group(&mut self, target: TargetGroup, load: Load, table: &Table, routing: Routing) {
        if routing == Routing::ByName {
            merge_load(&mut self.routed_by_name, target.clone(), load);
        }
        if table.methods().len() > 0 {
            self.method_tables
                .entry(target.clone())
                .or_default()
                .merge(table);
        }
        merge_load(&mut self.groups, target, load);
    }

    /// Makes each instance's request count cover its faults, once all rows have been merged.
    ///
    /// Envoy reports the two separately, possibly to different replicas, so one can lag the other.
    pub(crate) fn reconcile_instances(&mut self) {
        for load in self.instances.values_mut().flat_map(BTreeMap::values_mut) {
            let faults = load.errors.saturating_add(load.client_faults());
            load.requests = load.requests.max(faults);
        }
    }

    /// Returns an instance's traffic, however it was routed.
    pub(crate) fn instance_loads(
        &self,
        group: &GroupName,
        id: &InstanceId,
    ) -> impl Iterator<Item = &Load> {
        [&self.instances, &self.instances_by_name]
            .into_iter()
            .filter_map(move |groups| groups.get(group)?.get(id))
    }

    pub(crate) fn has_instance_faults(&self) -> bool {
        let groups = self.instances.values();
        groups
            .chain(self.instances_by_name.values())
            .flat_map(BTreeMap::values)
            .any(Load::has_faults)
    }

    /// Returns the per-group traffic to show operators.
    ///
    /// Scraped counts take precedence, because they only exist when callers report little or
    /// nothing.
    pub fn display_load(&self) -> &BTreeMap<TargetGroup, Load> {
        if self.is_scraped() {
            &self.scraped
        } else {
            &self.groups
        }
    }

    /// Returns whether [`Self::display_load`] comes from instance metrics.
    pub fn is_scraped(&self) -> bool {
        self.scraped.values().any(|load| load.requests > 0)
    }

    /// Applies `count` to the part of a group's traffic that was routed by weight.
    pub fn count_routed_by_weight(
        &self,
        target: &TargetGroup,
        count: impl Fn(&Load) -> u64,
    ) -> u64 {
        let all = self.groups.get(target).map_or(0, &count);
        let routed_by_name = self.routed_by_name.get(target).map_or(0, &count);
        all.saturating_sub(routed_by_name)
    }

    /// Runs `check` on each caller identity's traffic, and names the reporting identity in each
    /// finding's `details`.
    ///
    /// If several identities have findings, returns the findings of the identity with the most
    /// faults. If no identity has any, runs `check` on the combined traffic. Checking identities
    /// separately keeps one caller's false reports from altering another caller's findings.
    pub fn check_per_identity<T>(
        &self,
        fault: Fault,
        check: impl Fn(&BTreeMap<TargetGroup, Load>) -> Vec<T>,
        details: impl Fn(&mut T) -> &mut Vec<String>,
    ) -> Vec<T> {
        let count_faults = |loads: &BTreeMap<TargetGroup, Load>| {
            let faults = loads.values().map(|load| fault.rate(load).faults);
            faults.fold(0, u64::saturating_add)
        };
        let total = self
            .identities
            .values()
            .map(count_faults)
            .fold(0, u64::saturating_add);

        let reporter = self
            .identities
            .iter()
            .map(|(identity, loads)| (identity, count_faults(loads), check(loads)))
            .filter(|(_, _, findings)| !findings.is_empty())
            .max_by_key(|(_, faults, _)| *faults);
        let (mut findings, attribution) = match reporter {
            Some((identity, faults, findings)) => (
                findings,
                format!(
                    "{identity} reported {faults} of the {total} {}",
                    fault.noun()
                ),
            ),
            // No identity reported a fault, so there is no reporter to name. This is always the
            // case without TLS.
            None if total == 0 => return check(&self.groups),
            None => (
                check(&self.groups),
                "Based on the combined reports of several caller identities".to_owned(),
            ),
        };

        for finding in &mut findings {
            details(finding).push(attribution.clone());
        }
        findings
    }
}

fn merge_load<K: Ord>(loads: &mut BTreeMap<K, Load>, key: K, load: Load) {
    let sum = loads.entry(key).or_default();
    *sum = sum.merge(load);
}
