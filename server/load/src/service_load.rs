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
    /// Traffic per group. Includes `by_name`, except in a period between two polls.
    pub groups: BTreeMap<TargetGroup, Load>,
    /// Traffic routed by group name or by rule.
    pub by_name: BTreeMap<TargetGroup, Load>,
    /// The traffic in `groups` by method and status, from callers that report this breakdown.
    pub tables: BTreeMap<TargetGroup, Table>,
    /// Response samples per group. Only collected during rollouts.
    pub samples: BTreeMap<TargetGroup, Samples>,
    /// Traffic per instance. Some callers omit successful requests.
    pub instances: BTreeMap<GroupName, BTreeMap<InstanceId, Load>>,
    /// The service's error rate in the minutes before the window.
    pub earlier: Rate,
    /// Traffic from each caller identity that reported faults. Empty without TLS.
    pub identities: BTreeMap<String, BTreeMap<TargetGroup, Load>>,
    /// Outgoing requests by group and dependency. Only collected during rollouts.
    pub outgoing: BTreeMap<(GroupName, ServiceName), Requests>,
    /// Traffic that a rollout scraped from instance metrics because callers don't report it.
    pub scraped: BTreeMap<TargetGroup, Load>,
}

static NO_LOAD: ServiceLoad = ServiceLoad {
    groups: BTreeMap::new(),
    by_name: BTreeMap::new(),
    tables: BTreeMap::new(),
    samples: BTreeMap::new(),
    instances: BTreeMap::new(),
    earlier: Rate {
        requests: 0,
        faults: 0,
    },
    identities: BTreeMap::new(),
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
    /// Adds one row of a replica's totals, ignoring rows with invalid names.
    pub(crate) fn add(
        &mut self,
        message: &LoadTotals,
        load: Load,
        table: &Table,
        is_by_name: bool,
    ) {
        let Ok(target) = parse_target_group(&message.group) else {
            return;
        };

        if !message.instance_id.is_empty() {
            if let (Some(group), Ok(id)) = (target, InstanceId::parse(&message.instance_id))
                && load.requests > 0
            {
                let sum = self
                    .instances
                    .entry(group)
                    .or_default()
                    .entry(id)
                    .or_default();
                *sum = sum.merge(load);
            }
            return;
        }

        let groups = if message.is_scraped {
            &mut self.scraped
        } else if message.identity.is_empty() {
            self.earlier = self.earlier.merge(Rate {
                requests: message.earlier_requests,
                faults: message.earlier_errors,
            });
            if is_by_name {
                let sum = self.by_name.entry(target.clone()).or_default();
                *sum = sum.merge(load);
            }
            if table.methods().len() > 0 {
                self.tables.entry(target.clone()).or_default().merge(table);
            }
            &mut self.groups
        } else if load.requests > 0 || load.unreachable > 0 {
            self.identities.entry(message.identity.clone()).or_default()
        } else {
            return;
        };
        let sum = groups.entry(target).or_default();
        *sum = sum.merge(load);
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
    pub fn by_weight(&self, target: &TargetGroup, count: impl Fn(&Load) -> u64) -> u64 {
        let [all, by_name] =
            [&self.groups, &self.by_name].map(|loads| loads.get(target).map_or(0, &count));
        all.saturating_sub(by_name)
    }

    /// Runs `check` on each caller identity's traffic, and notes the reporter in each finding's
    /// `details`.
    ///
    /// If several identities produce findings, the one with the most faults wins. If none does,
    /// `check` runs on the combined traffic. Checking identities separately keeps one caller's
    /// false reports from altering a finding attributed to another.
    pub fn findings<T>(
        &self,
        fault: Fault,
        check: impl Fn(&BTreeMap<TargetGroup, Load>) -> Vec<T>,
        details: impl Fn(&mut T) -> &mut Vec<String>,
    ) -> Vec<T> {
        let faults = |loads: &BTreeMap<TargetGroup, Load>| {
            let faults = loads.values().map(|load| fault.rate(load).faults);
            faults.fold(0, u64::saturating_add)
        };
        let total = self
            .identities
            .values()
            .map(faults)
            .fold(0, u64::saturating_add);

        let reporter = self
            .identities
            .iter()
            .map(|(identity, loads)| (identity, faults(loads), check(loads)))
            .filter(|(_, _, findings)| !findings.is_empty())
            .max_by_key(|(_, faults, _)| *faults);
        let (mut findings, source) = match reporter {
            Some((identity, faults, findings)) => (
                findings,
                format!(
                    "{identity} reported {faults} of the {total} {}",
                    fault.noun()
                ),
            ),
            // There is no reporter to name. This is always the case without TLS.
            None if total == 0 => return check(&self.groups),
            None => (
                check(&self.groups),
                "Based on the combined reports of several caller identities".to_owned(),
            ),
        };

        for finding in &mut findings {
            details(finding).push(source.clone());
        }
        findings
    }
}
