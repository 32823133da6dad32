//! The calls in one report of an xDS client, by group and instance (pure).

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use trimtab_load::dependencies::Requests;
use trimtab_load::load::{Load, TargetGroup};
use trimtab_load::samples::SampleKey;
use trimtab_load::table::Row;
use trimtab_proto::COUNTED_INSTANCES_MAX;
use trimtab_proto::requests::Status;
use trimtab_registry::name::{GroupName, ServiceName};

use super::names::{self, RoutedBy};
use crate::callers::connected::in_flight::RequestsByGroup;
use crate::callers::reports::totals::{ReportedLoad, Subject};
use crate::callers::views::encoded_view::Published;

#[derive(Debug, Default)]
pub(super) struct Report {
    pub(super) loads: HashMap<Subject, ReportedLoad>,
    pub(super) in_flight: RequestsByGroup,
    /// Only from a gateway: the calls by the host that has made them, and the called service.
    pub(super) origins: HashMap<(IpAddr, ServiceName), Requests>,
}

/// The cluster and the locality of some calls.
#[derive(Debug)]
pub(super) struct Target {
    latest: Arc<Published>,
    /// The subject of these calls, with no group set.
    subject: Subject,
    /// The group of the cluster, unless it has ended.
    routed: Option<GroupName>,
    /// The group of the locality, which took the calls. After a fallback it differs from `routed`.
    pub(super) group: GroupName,
}

impl Target {
    /// `None` for an unknown service or group, so that a client cannot make this replica store
    /// names without bound. `region` is empty for calls without a locality.
    pub(super) fn find(
        cluster: &str,
        region: &str,
        latest: impl Fn(&ServiceName) -> Arc<Published>,
    ) -> Option<Target> {
        let (service, routed) = names::group(cluster)?;
        let latest = latest(&service);
        let group = GroupName::parse(region).unwrap_or_else(|_| routed.clone());
        if !latest.has_group(&group) {
            return None;
        }

        let is_by_name = names::routed_by(cluster) == RoutedBy::Name;
        let subject = Subject::new(&latest.present()?.view, None).by_rule(is_by_name);
        Some(Target {
            subject,
            routed: latest.has_group(&routed).then_some(routed),
            group,
            latest,
        })
    }

    pub(super) fn service(&self) -> &ServiceName {
        &self.subject.service
    }

    /// The subject of an instance of the group, and whether its successful calls are counted too.
    fn instance(&self, sub_zone: &str) -> Option<(Subject, bool)> {
        let view = &self.latest.present()?.view;
        let id = names::instance(sub_zone)?;
        if *view.instances.get(&id)?.group() != self.group {
            return None;
        }

        let is_split = view.effective_route().weights.only().is_none();
        let subject = Subject {
            instance: Some(id),
            ..self.subject(Some(self.group.clone()))
        };
        let counts_successes = is_split && view.instances.len() <= COUNTED_INSTANCES_MAX;
        Some((subject, counts_successes))
    }

    fn subject(&self, called: TargetGroup) -> Subject {
        Subject {
            called,
            ..self.subject.clone()
        }
    }
}

impl Report {
    /// Adds calls that reached a locality.
    pub(super) fn add_requests(&mut self, target: &Target, sub_zone: &str, load: Load) {
        self.add_to_instance(target, sub_zone, load);
        self.add_to_group(target, load);
    }

    /// Adds calls only to their instance, if the sub-zone names one.
    pub(super) fn add_to_instance(&mut self, target: &Target, sub_zone: &str, load: Load) {
        if let Some((subject, counts_successes)) = target.instance(sub_zone) {
            let instance_load = Load {
                requests: if counts_successes {
                    load.requests
                } else {
                    load.faults()
                },
                errors: load.errors,
                client_errors: load.client_errors,
                redirects: load.redirects,
                ..Load::default()
            };
            self.add(subject, instance_load);
        }
    }

    /// Adds calls only to their group.
    pub(super) fn add_to_group(&mut self, target: &Target, load: Load) {
        self.add(target.subject(Some(target.group.clone())), load);
        // After a fallback, the calls also count as unreachable for the group they were meant for.
        if target.routed.as_ref() != Some(&target.group) {
            self.add_unreachable(target, load.requests);
        }
    }

    /// Adds the time of successful calls to an instance. The time of the instance's group is not
    /// added here, because it comes from a histogram.
    pub(super) fn add_instance_latency(
        &mut self,
        target: &Target,
        sub_zone: &str,
        total: Duration,
    ) {
        if let Some((subject, true)) = target.instance(sub_zone) {
            let load = Load {
                latency_total: total,
                ..Load::default()
            };
            self.add(subject, load);
        }
    }

    /// Adds calls that no instance accepted. Calls by rule or by name count for the group that
    /// they named. Calls by weight count without a group, and as unreachable for their cluster.
    pub(super) fn add_dropped(&mut self, target: &Target, requests: u64) {
        let mut subject = target.subject(None);
        if subject.is_by_name {
            subject.called.clone_from(&target.routed);
        } else {
            self.add_unreachable(target, requests);
        }
        self.add(subject, Load::from_status(Status::NO_INSTANCE, requests));
    }

    pub(super) fn add_row(&mut self, target: &Target, method: &str, row: Row) {
        let subject = target.subject(Some(target.group.clone()));
        if subject.is_by_name || row.status != Status::NO_INSTANCE {
            let ReportedLoad { load, table, .. } = self.loads.entry(subject).or_default();
            if row.set.is_some() {
                load.sticky_requests = load.sticky_requests.saturating_add(row.sums.requests);
            }
            table.add(method, row);
        }
    }

    /// Adds samples, except after a fallback: Envoy has then taken the response for one of the
    /// wrong release.
    pub(super) fn add_samples(&mut self, target: &Target, sampled: SampleKey, responses: u64) {
        if target.routed.as_ref() == Some(&target.group) {
            let subject = target.subject(Some(target.group.clone()));
            self.loads
                .entry(subject)
                .or_default()
                .samples
                .add(sampled, responses);
        }
    }

    pub(super) fn add_in_flight(&mut self, target: &Target, requests: u64) {
        if requests > 0 {
            let sum = self
                .in_flight
                .entry((target.service().clone(), target.group.clone()))
                .or_default();
            *sum = sum.saturating_add(requests);
        }
    }

    fn add_unreachable(&mut self, target: &Target, unreachable: u64) {
        if target.routed.is_some() {
            self.add(
                target.subject(target.routed.clone()),
                Load {
                    unreachable,
                    ..Load::default()
                },
            );
        }
    }

    fn add(&mut self, subject: Subject, load: Load) {
        if load != Load::default() {
            let sum = &mut self.loads.entry(subject).or_default().load;
            *sum = sum.merge(load);
        }
    }
}
