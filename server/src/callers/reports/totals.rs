//! Aggregates this replica's load reports by group, instance and caller identity.
//!
//! Times such as `now` are measured from replica startup.

mod by_caller;

use std::cmp::Reverse;
use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use parking_lot::Mutex;
use trimtab_load::dependencies::{Dependencies, Requests, Selection, Source};
use trimtab_load::load::{LOAD_WINDOW, Load, TargetGroup};
use trimtab_load::methods::Methods;
use trimtab_load::samples::Samples;
use trimtab_load::table::Table;
use trimtab_load::totals::Series;
use trimtab_proto::internal::v1::{LoadResponse, LoadTotals, ServiceLoadTotals, TablePeriod};
use trimtab_proto::latency::Latencies;
use trimtab_registry::name::{GroupName, InstanceId, ServiceName};
use trimtab_registry::service::Service;
use trimtab_registry::view::ServiceView;

use self::by_caller::ByCaller;
use crate::callers::reports::drained_groups::DrainedGroups;
use crate::callers::reports::hang_limits::HangLimits;
use crate::callers::reports::instance_totals::InstanceTotals;

/// Each service tracks at most this many caller identities.
const TRACKED_ENTRIES_MAX: usize = 64;

/// This replica's request totals.
#[derive(Debug)]
pub struct Reports {
    /// Changes on restart, so that readers can detect counter resets.
    process_id: u64,
    services: Mutex<HashMap<ServiceName, ServiceTotals>>,
    drained: Mutex<HashMap<ServiceName, DrainedGroups>>,
    pub(crate) hang_limits: Mutex<HangLimits>,
    dependencies: Mutex<Dependencies>,
    /// Only contains the services that are under canary analysis.
    by_caller: Mutex<HashMap<ServiceName, ByCaller>>,
}

/// The destination of the traffic in a report entry.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct Subject {
    pub service: ServiceName,
    /// Whether the requests were routed by group name or rule, rather than by weight.
    pub is_by_name: bool,
    /// The group that received the requests, or `None` if no instance was available.
    pub called: TargetGroup,
    /// If set, the entry only covers this instance. Its requests are also included in the group's
    /// entry.
    pub instance: Option<InstanceId>,
}

/// The traffic reported for one subject.
#[derive(Debug, Default)]
pub struct ReportedLoad {
    pub load: Load,
    /// A breakdown of `load` by method and status. Only some callers send one, and only for groups.
    pub table: Table,
    pub samples: Samples,
}

#[derive(Debug, Default)]
struct ServiceTotals {
    methods: Methods,
    /// Requests that were routed by weight.
    by_weight: Totals,
    /// Requests that were routed by group name or by rule.
    by_name: Totals,
}

#[derive(Debug, Default)]
struct Totals {
    groups: HashMap<TargetGroup, Series>,
    instances: InstanceTotals,
    /// Per-identity totals, excluding latencies. Tracking starts at an identity's first failure.
    identities: HashMap<String, HashMap<TargetGroup, Series>>,
    /// Totals that a rollout scraped from instance metrics. Only populated on the leader.
    scraped: HashMap<TargetGroup, Series>,
}

// === impl Subject ===

impl Subject {
    /// Creates the subject for requests routed with `view`. Requests to `GROUP.SERVICE` are
    /// attributed to the parent service.
    pub fn new(view: &ServiceView, called: TargetGroup) -> Subject {
        Subject {
            service: view.group_of.as_ref().unwrap_or(&view.service).clone(),
            is_by_name: view.group_of.is_some(),
            called,
            instance: None,
        }
    }

    /// If `is_by_rule` is set, counts the requests alongside those routed by group name.
    #[must_use]
    pub fn by_rule(mut self, is_by_rule: bool) -> Subject {
        self.is_by_name |= is_by_rule;
        self
    }
}

// === impl ReportedLoad ===

impl From<Load> for ReportedLoad {
    fn from(load: Load) -> ReportedLoad {
        ReportedLoad {
            load,
            ..ReportedLoad::default()
        }
    }
}

// === impl Reports ===

impl Default for Reports {
    fn default() -> Reports {
        Reports {
            process_id: rand::random(),
            services: Mutex::default(),
            drained: Mutex::default(),
            hang_limits: Mutex::default(),
            dependencies: Mutex::default(),
            by_caller: Mutex::default(),
        }
    }
}

impl Reports {
    /// Records a load report from the caller with `identity`.
    ///
    /// To keep memory bounded, every subject must already have been checked to exist.
    pub fn record_report(
        &self,
        now: Duration,
        identity: Option<&str>,
        loads: impl IntoIterator<Item = (Subject, impl Into<ReportedLoad>)>,
    ) {
        let mut loads: Vec<(Subject, ReportedLoad)> = loads
            .into_iter()
            .map(|(subject, requests)| (subject, requests.into()))
            .collect();
        // A drained group is expected to be unreachable, so clear its `unreachable` count.
        for (subject, ReportedLoad { load, .. }) in &mut loads {
            if load.unreachable > 0 && self.is_drained(now, subject) {
                load.unreachable = 0;
            }
        }

        // An identity is only tracked after its first failure. Process entries with failures first,
        // so that the successful entries in the same report are also attributed to the identity.
        loads.sort_by_cached_key(|(_, reported)| Reverse(reported.load.faults()));

        let mut services = self.services.lock();
        for (subject, reported) in loads {
            let ReportedLoad {
                load,
                table,
                samples,
            } = reported;
            let service = services.entry(subject.service).or_default();
            service.update_methods(now, &table);

            let totals = match (subject.is_by_name, &subject.called) {
                (false, _) => &mut service.by_weight,
                (true, Some(_)) => &mut service.by_name,
                // Requesting an empty group by name doesn't mean that the service is failing, so
                // ignore these requests.
                (true, None) => continue,
            };

            if let Some(instance) = subject.instance {
                totals.instances.add(now, (subject.called, instance), &load);
                continue;
            }
            if let Some(identity) = identity {
                totals.add_to_identity(now, identity, &subject.called, &load);
            }

            let series = totals.groups.entry(subject.called).or_default();
            series.add(now, &load);
            series.add_table(&table, &service.methods);
            series.samples.add(now, &samples);
        }
    }

    /// Records a report's traffic as dependencies of the calling release.
    pub fn record_dependencies<'a>(
        &self,
        now: Duration,
        caller: &str,
        source: &Source,
        loads: impl IntoIterator<Item = (&'a Subject, &'a ReportedLoad)>,
    ) {
        let requests = loads
            .into_iter()
            .filter(|(subject, _)| subject.instance.is_none())
            .map(|(subject, reported)| {
                (
                    source,
                    &subject.service,
                    Requests::from_load(&reported.load),
                )
            });
        self.add_dependencies(now, caller, requests);
    }

    /// Records traffic from releases to the services they depend on, all of which must exist.
    pub(crate) fn add_dependencies<'a>(
        &self,
        now: Duration,
        caller: &str,
        loads: impl Iterator<Item = (&'a Source, &'a ServiceName, Requests)>,
    ) {
        let mut dependencies = self.dependencies.lock();
        for (source, service, requests) in loads {
            dependencies.record(now, caller, source, service, requests);
        }
    }

    /// Records traffic that a rollout scraped, so that operators can see it from any replica.
    pub(crate) fn add_scraped(
        &self,
        now: Duration,
        service: ServiceName,
        group: GroupName,
        load: &Load,
    ) {
        let mut services = self.services.lock();
        let totals = &mut services.entry(service).or_default().by_weight;
        totals
            .scraped
            .entry(Some(group))
            .or_default()
            .add(now, load);
    }

    /// Records that other replicas have seen faults on these services' instances, so that this
    /// replica's responses include the rest of those instances' traffic.
    pub(crate) fn record_peer_faults<'a>(
        &self,
        now: Duration,
        names: impl Iterator<Item = &'a str>,
    ) {
        for name in names.flat_map(ServiceName::parse) {
            if let Some(service) = self.services.lock().get_mut(&name) {
                service.by_weight.instances.record_fault(now);
                service.by_name.instances.record_fault(now);
            }
        }
    }

    fn is_drained(&self, now: Duration, subject: &Subject) -> bool {
        let drained = self.drained.lock();
        match (drained.get(&subject.service), &subject.called) {
            (Some(groups), Some(group)) => groups.contains(now, group),
            _ => false,
        }
    }

    /// Updates which of a service's groups are drained.
    ///
    /// `is_served` means that every active group has a ready instance. It enables a fast path: if
    /// the service is served and had no drained groups before, its instances aren't scanned.
    pub fn update_drains(&self, now: Duration, service: &Service, is_served: bool) {
        let mut drained = self.drained.lock();
        let mut groups = match drained.remove(service.name()) {
            Some(groups) => groups,
            None if is_served => return,
            None => DrainedGroups::default(),
        };

        groups.update(now, service);
        if !groups.is_empty() {
            drained.insert(service.name().clone(), groups);
        }
    }

    /// Clears the drain state for a removed service.
    pub fn forget_drains(&self, service: &ServiceName) {
        self.drained.lock().remove(service);
    }

    /// Drops the totals for groups that don't satisfy `keep`.
    pub fn retain_groups(&self, service: &ServiceName, keep: impl Fn(&TargetGroup) -> bool) {
        let mut services = self.services.lock();
        let Some(ServiceTotals {
            by_weight, by_name, ..
        }) = services.get_mut(service)
        else {
            return;
        };

        by_weight.retain_groups(&keep);
        by_name.retain_groups(&keep);
        if by_weight.groups.is_empty() && by_weight.scraped.is_empty() && by_name.groups.is_empty()
        {
            services.remove(service);
        }
    }

    pub fn totals(
        &self,
        now: Duration,
        services: &[ServiceName],
        table: TablePeriod,
    ) -> LoadResponse {
        let analyzed = if table == TablePeriod::Total {
            services
        } else {
            &[]
        };
        LoadResponse {
            dependencies: self
                .dependencies
                .lock()
                .messages(now, Selection::CalledBy(analyzed)),
            callers: self.caller_totals(now, analyzed),
            ..self.response(services, |totals| totals.messages(now, table).collect())
        }
    }

    /// Returns all dependencies with recent traffic.
    pub(crate) fn all_dependencies(&self, now: Duration) -> LoadResponse {
        LoadResponse {
            dependencies: self.dependencies.lock().messages(now, Selection::AllRecent),
            process_id: self.process_id,
            ..LoadResponse::default()
        }
    }

    /// Returns totals for every recently active group, and for the instances of services that had
    /// faults.
    ///
    /// A reader takes an instance's first traffic from the last `instance_window`. That should
    /// match its polling period, or earlier successes would dilute the instance's first faults.
    pub fn active_groups(&self, now: Duration, instance_window: Duration) -> LoadResponse {
        let names: Vec<ServiceName> = self.services.lock().keys().cloned().collect();
        let mut response = self.response(&names, |totals| {
            let groups = totals.groups.iter();
            let active = groups.filter(|(_, series)| series.is_active(now));
            let has_faults = totals.instances.has_recent_fault(now);
            let instances = has_faults.then(|| totals.instances.messages(now, instance_window));
            active
                .map(|(called, series)| group_message(now, called, series))
                .chain(instances.into_iter().flatten())
                .chain(totals.scraped_messages(now))
                .collect()
        });
        response.hang_limits = self.hang_limits.lock().refresh_learned_limits(now);
        response
    }

    /// Builds a response by calling `rows` for each service in `names`. Services with no rows are
    /// omitted.
    fn response(
        &self,
        names: &[ServiceName],
        rows: impl Fn(&Totals) -> Vec<LoadTotals>,
    ) -> LoadResponse {
        let services = names.iter().filter_map(|name| {
            // Lock once per service, so that the Raft thread isn't blocked for the whole response.
            let services = self.services.lock();
            let service = services.get(name)?;
            let by_weight = rows(&service.by_weight);
            let by_name = rows(&service.by_name);
            if by_weight.is_empty() && by_name.is_empty() {
                return None;
            }
            Some(ServiceLoadTotals {
                service: name.to_string(),
                by_weight,
                by_name,
            })
        });
        LoadResponse {
            services: services.collect(),
            process_id: self.process_id,
            ..LoadResponse::default()
        }
    }
}

// === impl ServiceTotals ===

impl ServiceTotals {
    /// Updates the service's set of tracked methods from a report. Methods evicted from the set are
    /// also removed from each group's totals.
    fn update_methods(&mut self, now: Duration, table: &Table) {
        if !self.methods.record(now, table) {
            return;
        }

        let by_weight = self.by_weight.groups.values_mut();
        let by_name = self.by_name.groups.values_mut();
        for series in by_weight.chain(by_name) {
            series.retain_methods(&self.methods);
        }
    }
}

// === impl Totals ===

impl Totals {
    fn retain_groups(&mut self, keep: impl Fn(&TargetGroup) -> bool) {
        self.identities.retain(|_, groups| {
            groups.retain(|called, _| keep(called));
            !groups.is_empty()
        });
        self.instances.retain_groups(&keep);
        self.groups.retain(|called, _| keep(called));
        self.scraped.retain(|called, _| keep(called));
    }

    fn add_to_identity(
        &mut self,
        now: Duration,
        identity: &str,
        called: &TargetGroup,
        load: &Load,
    ) {
        if !self.identities.contains_key(identity) {
            if load.faults() == 0 {
                return;
            }
            evict_if_full(&mut self.identities, |groups| {
                let errors = groups.values().map(|series| series.recent_errors(now));
                errors.fold(0, u64::saturating_add)
            });
        }

        let groups = self.identities.entry(identity.to_owned()).or_default();
        let load = Load {
            latency_total: Duration::ZERO,
            latencies: Latencies::default(),
            ..*load
        };
        groups.entry(called.clone()).or_default().add(now, &load);
    }

    fn messages(&self, now: Duration, table: TablePeriod) -> impl Iterator<Item = LoadTotals> {
        let message =
            move |(called, series): (&TargetGroup, &Series)| group_message(now, called, series);

        // Rollouts also compare the latencies of healthy instances.
        let needs_instances = table == TablePeriod::Total || self.instances.has_recent_fault(now);
        let instances = needs_instances.then(|| self.instances.messages(now, LOAD_WINDOW));

        let identities = self.identities.iter().flat_map(move |(identity, groups)| {
            groups.iter().map(move |group| LoadTotals {
                identity: identity.clone(),
                ..message(group)
            })
        });

        let groups = self.groups.iter().map(move |(called, series)| LoadTotals {
            methods: series.table(now, table),
            samples: match table {
                TablePeriod::Total => series.samples.to_messages(),
                _ => Vec::new(),
            },
            ..message((called, series))
        });
        groups
            .chain(instances.into_iter().flatten())
            .chain(identities)
            .chain(self.scraped_messages(now))
    }

    fn scraped_messages(&self, now: Duration) -> impl Iterator<Item = LoadTotals> {
        let active = self
            .scraped
            .iter()
            .filter(move |(_, series)| series.is_active(now));
        active.map(move |(called, series)| LoadTotals {
            is_scraped: true,
            ..group_message(now, called, series)
        })
    }
}

fn group_message(now: Duration, called: &TargetGroup, series: &Series) -> LoadTotals {
    let group = called.as_ref().map(GroupName::to_string);
    LoadTotals {
        group: group.unwrap_or_default(),
        ..series.message(now)
    }
}

/// Evicts the lowest-ranked entry if the map is full.
fn evict_if_full<K: Clone + Eq + Hash, V, R: Ord>(
    entries: &mut HashMap<K, V>,
    rank: impl Fn(&V) -> R,
) {
    if entries.len() < TRACKED_ENTRIES_MAX {
        return;
    }
    let lowest_ranked = entries.iter().min_by_key(|(_, entry)| rank(entry));
    if let Some(lowest_ranked) = lowest_ranked.map(|(key, _)| key.clone()) {
        entries.remove(&lowest_ranked);
    }
}

#[cfg(test)]
mod tests;
