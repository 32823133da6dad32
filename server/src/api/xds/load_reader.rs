//! Converts the load reports of one xDS client to calls by group and instance (pure).

use std::collections::HashMap;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use trimtab_load::load::Load;
use trimtab_proto::COUNTED_INSTANCES_MAX;
use trimtab_proto::xds::load_stats::v3::{ClusterStats, UpstreamLocalityStats};
use trimtab_registry::instance::Status;
use trimtab_registry::name::{GroupName, InstanceId, ServiceName};
use trimtab_registry::view::ServiceView;

use super::given_up::OpenCalls;
use super::names::Chosen;
use super::resources::ClusterPolicy;
use super::{client_errors, names};
use crate::callers::connected::in_flight::CallsByGroup;
use crate::load::convert::time_in_flight;
use crate::load::reports::Subject;
use crate::views::encoded_view::Published;

/// Reads the reports of one stream, in their order.
#[derive(Debug)]
pub(super) struct LoadReader {
    is_envoy: bool,
    /// Only of an Envoy.
    open_calls: HashMap<(ServiceName, InstanceId, Chosen), OpenCalls>,
    /// The policies of the clusters with these calls, at the last report and at this one.
    earlier_policies: HashMap<(ServiceName, GroupName), ClusterPolicy>,
    policies: HashMap<(ServiceName, GroupName), ClusterPolicy>,
}

/// What the calls of one cluster count for.
#[derive(Clone, Copy, Debug)]
struct Target<'a> {
    view: &'a ServiceView,
    chosen: Chosen,
}

/// The content of one report.
#[derive(Debug, Default)]
pub(super) struct Report {
    pub(super) loads: HashMap<Subject, Load>,
    pub(super) in_flight: CallsByGroup,
}

// === impl LoadReader ===

impl LoadReader {
    pub(super) fn new(is_envoy: bool) -> LoadReader {
        LoadReader {
            is_envoy,
            open_calls: HashMap::new(),
            earlier_policies: HashMap::new(),
            policies: HashMap::new(),
        }
    }

    /// Notes that a report was not read. It may have had the outcomes of open calls.
    pub(super) fn skip(&mut self) {
        self.open_calls.clear();
    }

    /// Ignores unknown groups and instances, so that a client cannot make this replica store names
    /// without bound.
    pub(super) fn read(
        &mut self,
        clusters: &[ClusterStats],
        latest: impl Fn(&ServiceName) -> Arc<Published>,
    ) -> Report {
        let mut report = Report::default();
        let mut earlier = mem::take(&mut self.open_calls);
        self.earlier_policies = mem::take(&mut self.policies);
        for cluster in clusters {
            let Some((service, routed)) = names::group(&cluster.cluster_name) else {
                continue;
            };
            let latest = latest(&service);
            let Some(view) = latest.present().map(|present| &present.view) else {
                continue;
            };
            let chosen = names::chosen(&cluster.cluster_name);
            let target = Target { view, chosen };
            let mut unreachable = cluster.total_dropped_requests;
            if unreachable > 0 {
                report.add(target.subject(None), failed(unreachable));
            }
            for stats in &cluster.upstream_locality_stats {
                let (group, instance) = answered_by(stats, view);
                let group = group.unwrap_or_else(|| routed.clone());
                if !latest.has_group(&group) {
                    continue;
                }
                let mut load = self.load(stats);
                if group != routed {
                    unreachable = unreachable.saturating_add(load.calls);
                } else if let Some(id) = instance.as_ref().filter(|_| self.is_envoy) {
                    let open = earlier.remove(&(service.clone(), id.clone(), chosen));
                    load = load.merge(self.given_up(target, id, open.unwrap_or_default(), stats));
                }
                report.add_calls(
                    target,
                    group,
                    instance,
                    load,
                    stats.total_requests_in_progress,
                );
            }
            if latest.has_group(&routed) {
                let load = Load {
                    unreachable,
                    ..Load::default()
                };
                report.add(target.subject(Some(routed)), load);
            }
        }
        // Envoy omits an instance whose counters are all 0.
        for ((service, id, chosen), open) in earlier {
            let latest = latest(&service);
            if let Some(view) = latest.present().map(|present| &present.view)
                && let Some(instance) = view.instances.get(&id)
            {
                let target = Target { view, chosen };
                let load = self.given_up(target, &id, open, &UpstreamLocalityStats::default());
                report.add_calls(target, instance.group().clone(), Some(id), load, 0);
            }
        }
        report
    }

    /// The calls to one locality. xDS load reports have no latencies.
    fn load(&self, stats: &UpstreamLocalityStats) -> Load {
        let errors = stats.total_error_requests;
        let calls = errors.saturating_add(stats.total_successful_requests);
        Load {
            calls,
            errors,
            // gRPC clients report each status but OK as an error.
            ambiguous_errors: if self.is_envoy { 0 } else { errors },
            calls_without_status: if self.is_envoy { 0 } else { calls },
            client_errors: client_errors::count(stats),
            time_in_flight: time_in_flight(stats.total_requests_in_progress),
            last_call_age: (calls > 0).then_some(Duration::ZERO),
            ..Load::default()
        }
    }

    /// Whether the cluster of a group has changed since the last report. Envoy reports no outcome
    /// for the calls that were in flight in the old one.
    fn is_replaced(&mut self, view: &ServiceView, group: &GroupName) -> bool {
        let key = (view.service.clone(), group.clone());
        let earlier = self.earlier_policies.get(&key);
        let policy = self.policies.entry(key).or_insert_with(|| {
            let ready = (view.instances.iter())
                .filter(|instance| instance.group() == group && instance.status() == Status::Ready);
            // The policy tells only one instance from several.
            ClusterPolicy::new(&view.effective_route().policy, ready.take(2).count())
        });
        earlier.is_some_and(|earlier| earlier != policy)
    }

    /// The calls to an instance that callers of this Envoy gave up.
    fn given_up(
        &mut self,
        Target { view, chosen }: Target<'_>,
        id: &InstanceId,
        mut open: OpenCalls,
        stats: &UpstreamLocalityStats,
    ) -> Load {
        // Envoy stops reporting an endpoint when it is removed, also if its calls succeed later.
        let instance = view.instances.get(id);
        let Some(instance) = instance.filter(|instance| instance.status() == Status::Ready) else {
            return Load::default();
        };
        if self.is_replaced(view, instance.group()) {
            open = OpenCalls::default();
        }
        let given_up = open.add(stats);
        if !open.is_empty() {
            self.open_calls
                .insert((view.service.clone(), id.clone(), chosen), open);
        }
        Load {
            // Some callers always cancel calls, such as streams.
            ambiguous_errors: given_up,
            ..failed(given_up)
        }
    }
}

// === impl Target ===

impl Target<'_> {
    fn subject(self, group: Option<GroupName>) -> Subject {
        Subject::new(self.view, group).by_rule(self.chosen == Chosen::ByName)
    }
}

// === impl Report ===

impl Report {
    fn add(&mut self, subject: Subject, load: Load) {
        if load != Load::default() {
            let sum = self.loads.entry(subject).or_default();
            *sum = sum.merge(load);
        }
    }

    fn add_calls(
        &mut self,
        target: Target<'_>,
        group: GroupName,
        instance: Option<InstanceId>,
        load: Load,
        in_flight: u64,
    ) {
        let subject = target.subject(Some(group.clone()));
        if in_flight > 0 {
            let sum = self
                .in_flight
                .entry((subject.service.clone(), group))
                .or_default();
            *sum = sum.saturating_add(in_flight);
        }
        if instance.is_some() {
            let subject = Subject {
                instance,
                ..subject.clone()
            };
            let view = target.view;
            let is_split = view.effective_route().weights.only().is_none();
            let has_all = is_split && view.instances.len() <= COUNTED_INSTANCES_MAX;
            let of_instance = Load {
                calls: if has_all { load.calls } else { load.faults() },
                errors: load.errors,
                client_errors: load.client_errors,
                ..Load::default()
            };
            self.add(subject, of_instance);
        }
        self.add(subject, load);
    }
}

fn failed(calls: u64) -> Load {
    Load {
        calls,
        errors: calls,
        ..Load::default()
    }
}

/// The group and the instance that a locality names. The group differs from that of the cluster
/// after a fallback.
fn answered_by(
    stats: &UpstreamLocalityStats,
    view: &ServiceView,
) -> (Option<GroupName>, Option<InstanceId>) {
    let Some(locality) = &stats.locality else {
        return (None, None);
    };
    let group = GroupName::parse(&locality.region).ok();
    let instance = names::instance(&locality.sub_zone).filter(|id| {
        let instance = view.instances.get(id);
        instance.is_some_and(|instance| Some(instance.group()) == group.as_ref())
    });
    (group, instance)
}
