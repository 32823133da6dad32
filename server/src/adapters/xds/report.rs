//! Aggregates the traffic in an xDS client's report by group and instance.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use trimtab_load::dependencies::Requests;
use trimtab_load::load::{Load, TargetGroup};
use trimtab_load::samples::SampleKey;
use trimtab_load::table::Row;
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
    /// Request counts by source host and destination service. Only gateways report these.
    pub(super) origins: HashMap<(IpAddr, ServiceName), Requests>,
}

/// The destination of reported traffic, resolved from its cluster and locality.
#[derive(Debug)]
pub(super) struct Target {
    latest: Arc<Published>,
    /// The key that the traffic is recorded under, with the group left unset.
    subject: Subject,
    /// The group that the route selected, or `None` if it no longer exists.
    routed_group: Option<GroupName>,
    /// The group that actually served the traffic. Differs from `routed_group` after a fallback.
    pub(super) group: GroupName,
}

impl Target {
    /// Resolves a cluster name and locality region. `region` is empty if there was no locality.
    ///
    /// Returns `None` for unknown services and groups, so that clients can't make the replica store
    /// an unbounded number of names.
    pub(super) fn find(
        cluster: &str,
        region: &str,
        latest: impl Fn(&ServiceName) -> Arc<Published>,
    ) -> Option<Target> {
        let (service, routed_group) = names::group(cluster)?;
        let latest = latest(&service);
        let group = GroupName::parse(region).unwrap_or_else(|_| routed_group.clone());
        if !latest.has_group(&group) {
            return None;
        }

        let is_by_name = names::routed_by(cluster) == RoutedBy::Name;
        let subject = Subject::new(&latest.present()?.view, None).by_rule(is_by_name);
        Some(Target {
            subject,
            routed_group: latest.has_group(&routed_group).then_some(routed_group),
            group,
            latest,
        })
    }

    pub(super) fn service(&self) -> &ServiceName {
        &self.subject.service
    }

    /// Looks up the instance named by `sub_zone`, which must belong to this group.
    fn instance(&self, sub_zone: &str) -> Option<Subject> {
        let view = &self.latest.present()?.view;
        let id = names::instance(sub_zone)?;
        if *view.instances.get(&id)?.group() != self.group {
            return None;
        }

        Some(Subject {
            instance: Some(id),
            ..self.subject(Some(self.group.clone()))
        })
    }

    /// Returns whether an Envoy's OTLP exports cover every request to each instance.
    ///
    /// To save CPU, they normally skip successes, so the load report (LRS) has to count those.
    pub(super) fn exports_all_instance_requests(&self) -> bool {
        self.latest
            .present()
            .is_some_and(|present| present.view.effective_route().weights.only().is_none())
    }

    fn subject(&self, called: TargetGroup) -> Subject {
        Subject {
            called,
            ..self.subject.clone()
        }
    }
}

impl Report {
    /// Records requests against both their group and their instance.
    pub(super) fn add_requests(&mut self, target: &Target, sub_zone: &str, load: Load) {
        self.add_to_instance(target, sub_zone, load);
        self.add_to_group(target, load);
    }

    /// Adds requests to the totals of the instance named by `sub_zone`, if any. Leaves the group's
    /// totals unchanged.
    pub(super) fn add_to_instance(&mut self, target: &Target, sub_zone: &str, load: Load) {
        if let Some(subject) = target.instance(sub_zone) {
            let instance_load = Load {
                requests: load.requests,
                errors: load.errors,
                ambiguous_errors: load.ambiguous_errors,
                client_errors: load.client_errors,
                redirects: load.redirects,
                ..Load::default()
            };
            self.add(subject, instance_load);
        }
    }

    /// Records requests against their group only.
    pub(super) fn add_to_group(&mut self, target: &Target, load: Load) {
        self.add(target.subject(Some(target.group.clone())), load);
        // After a fallback, also record that the intended group was unreachable.
        if target.routed_group.as_ref() != Some(&target.group) {
            self.add_unreachable(target, load.requests);
        }
    }

    /// Records the total latency of an instance's successful requests. Group latency is recorded
    /// separately, from a histogram.
    pub(super) fn add_instance_latency(
        &mut self,
        target: &Target,
        sub_zone: &str,
        total: Duration,
    ) {
        if let Some(subject) = target.instance(sub_zone)
            && target.exports_all_instance_requests()
        {
            let load = Load {
                latency_total: total,
                ..Load::default()
            };
            self.add(subject, load);
        }
    }

    /// Records requests that never reached an instance.
    ///
    /// Requests routed by name count as failures of the named group. Requests routed by weight
    /// count as failures with no group, and increment the intended group's unreachable count.
    pub(super) fn add_dropped(&mut self, target: &Target, requests: u64) {
        let mut subject = target.subject(None);
        if subject.is_by_name {
            subject.called.clone_from(&target.routed_group);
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

    /// Records response samples for the group that the requests were routed to.
    ///
    /// The samples are dropped if a fallback group served the requests instead, because Envoy
    /// attributes those responses to the wrong release.
    pub(super) fn add_samples(&mut self, target: &Target, sampled: SampleKey, responses: u64) {
        if target.routed_group.as_ref() == Some(&target.group) {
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
        if target.routed_group.is_some() {
            self.add(
                target.subject(target.routed_group.clone()),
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
