//! The calls to a service in a period, by group, instance and identity.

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

/// The load of some services within [`LOAD_WINDOW`](crate::load::LOAD_WINDOW).
#[derive(Clone, Debug, Default)]
pub struct ClusterLoad {
    pub(crate) services: BTreeMap<String, ServiceLoad>,
    /// Replicas that did not answer. The reports of their callers are missing.
    pub unreachable: Vec<ReplicaId>,
    /// The failed calls of all services, also of the ones that were not asked for.
    pub failed_requests: FailedRequests,
}

/// The calls to one service.
#[derive(Clone, Debug, Default)]
pub struct ServiceLoad {
    /// All calls, also those that named their group.
    pub groups: BTreeMap<TargetGroup, Load>,
    /// The calls that named their group or matched a rule.
    pub by_name: BTreeMap<TargetGroup, Load>,
    /// The calls of `groups` by method and status, as far as callers report that.
    pub tables: BTreeMap<TargetGroup, Table>,
    /// The samples of the responses of each group. Only a period of a rollout has them.
    pub samples: BTreeMap<TargetGroup, Samples>,
    /// The calls to single instances. Successful ones may be missing.
    pub instances: BTreeMap<GroupName, BTreeMap<InstanceId, Load>>,
    /// The failures of the service in the minutes before the window.
    pub earlier: Rate,
    /// The calls of the identities that reported faults. Empty without TLS.
    pub identities: BTreeMap<String, BTreeMap<TargetGroup, Load>>,
    /// The calls from each group of this service to other services. Only a period of a rollout has
    /// them.
    pub outgoing: BTreeMap<(GroupName, ServiceName), Requests>,
    /// The calls that a rollout has scraped from the instances, because no caller reports them.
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
    /// The load of a service. Empty if it had no calls.
    pub fn for_service(&self, service: &ServiceName) -> &ServiceLoad {
        self.services.get(service.as_str()).unwrap_or(&NO_LOAD)
    }

    /// The loads of all services that had calls.
    pub fn services(&self) -> impl Iterator<Item = &ServiceLoad> {
        self.services.values()
    }
}

impl ServiceLoad {
    /// Adds the calls of one row of a replica's totals. A row with an invalid name is ignored.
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

    /// The calls to show to operators. A rollout scrapes calls only while callers report few or
    /// none, so the scraped ones are the better numbers if there are any.
    pub fn display_load(&self) -> &BTreeMap<TargetGroup, Load> {
        if self.is_scraped() {
            &self.scraped
        } else {
            &self.groups
        }
    }

    /// Whether [`Self::display_load`] has the scraped calls.
    pub fn is_scraped(&self) -> bool {
        self.scraped.values().any(|load| load.requests > 0)
    }

    /// A count of those calls to a group that followed the weights.
    pub fn by_weight(&self, target: &TargetGroup, count: impl Fn(&Load) -> u64) -> u64 {
        let [all, by_name] =
            [&self.groups, &self.by_name].map(|loads| loads.get(target).map_or(0, &count));
        all.saturating_sub(by_name)
    }

    /// Runs `check` on the calls of each identity, and returns the findings of the identity that
    /// has most faults among those with findings. If no identity has findings, runs `check` on the
    /// calls of all callers. Adds a sentence to the `details` of each finding that says who
    /// reported it.
    ///
    /// Reports may be false. So the reports of one identity do not change a finding that names
    /// another identity.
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
            // No identity has reported a fault, as is always so without TLS. Then there is no
            // reporter to name.
            None if total == 0 => return check(&self.groups),
            None => (
                check(&self.groups),
                "Only the reports of several identities together show this".to_owned(),
            ),
        };

        for finding in &mut findings {
            details(finding).push(source.clone());
        }
        findings
    }
}
