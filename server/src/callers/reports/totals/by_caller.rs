//! Attributes load reports to their callers while a service is under canary analysis.
//!
//! The number of callers is bounded, but a caller that invents reports must neither push an honest
//! one out nor stay out itself. The first callers to report therefore keep their places until the
//! analysis ends, and the busiest of the rest share some more.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use tracing::info;
use trimtab_load::load::{Load, TargetGroup};
use trimtab_load::methods::Methods;
use trimtab_load::rate::Fault;
use trimtab_load::table::{Sums, Table};
use trimtab_load::totals::Series;
use trimtab_proto::internal::v1::{CallerTotals, LoadTotals, TablePeriod};
use trimtab_proto::latency::Latencies;
use trimtab_registry::name::{GroupName, InstanceId, ServiceName};
use trimtab_registry::service::Service;
use trimtab_registry::state::Registry;

use super::{ReportedLoad, Reports, Subject, group_message};

/// Number of callers per service that are never evicted.
const FIRST_CALLERS_MAX: usize = 128;

/// Number of places for the callers that arrive after those.
const LATER_CALLERS_MAX: usize = 32;

/// Number of canary instances per caller. The analysis only looks for the worst one.
const INSTANCES_MAX: usize = 8;

/// One service's totals for each caller.
#[derive(Debug)]
pub(super) struct ByCaller {
    canary: GroupName,
    methods: Methods,
    first: HashMap<String, Caller>,
    later: HashMap<String, Caller>,
}

/// One caller's totals.
///
/// The analysis only uses a breakdown to leave out the faults of an ignored method, a sticky user
/// or a bad machine, so successful requests aren't broken down.
#[derive(Debug, Default)]
struct Caller {
    groups: HashMap<TargetGroup, Series>,
    canary_instances: HashMap<InstanceId, Series>,
}

// === impl Reports ===

impl Reports {
    /// Attributes a load report to `caller`, for the services that are under canary analysis.
    pub(crate) fn record_caller<'a>(
        &self,
        now: Duration,
        caller: &str,
        loads: impl IntoIterator<Item = (&'a Subject, &'a ReportedLoad)>,
    ) {
        let mut services = self.by_caller.lock();
        for (subject, reported) in loads {
            if let Some(service) = services.get_mut(&subject.service)
                && !subject.is_by_name
            {
                let mut load = Load {
                    latency_total: Duration::ZERO,
                    latencies: Latencies::default(),
                    ..reported.load
                };
                if load.unreachable > 0 && self.is_drained(now, subject) {
                    load.unreachable = 0;
                }
                service.add(now, caller, subject, &load, &reported.table);
            }
        }
    }

    /// Starts or stops attributing reports about a service, which is `None` if it was removed.
    pub(crate) fn update_analysis(&self, name: &ServiceName, service: Option<&Service>) {
        let mut services = self.by_caller.lock();
        let earlier = services.remove(name);
        let Some((service, canary)) = service.zip(service.and_then(Service::canary)) else {
            return;
        };

        let mut totals = earlier
            .filter(|earlier| earlier.canary == *canary)
            .unwrap_or_else(|| ByCaller::new(canary.clone()));
        for caller in totals.callers_mut() {
            let exists = |group: &GroupName| service.group(group).is_some();
            caller
                .groups
                .retain(|called, _| called.as_ref().is_none_or(exists));
        }
        services.insert(name.clone(), totals);
    }

    /// Calls [`Self::update_analysis`] for every service, after a snapshot has replaced them.
    pub(crate) fn restore_analyses(&self, registry: &Registry) {
        self.by_caller
            .lock()
            .retain(|name, _| registry.service(name).is_some());
        for service in registry.services() {
            self.update_analysis(service.name(), Some(service));
        }
    }

    pub(super) fn caller_totals(&self, now: Duration, names: &[ServiceName]) -> Vec<CallerTotals> {
        let mut totals = Vec::new();
        for name in names {
            // Lock once per service, so that the Raft thread isn't blocked for the whole response.
            let services = self.by_caller.lock();
            let Some(service) = services.get(name) else {
                continue;
            };

            let callers = service.first.iter().chain(&service.later);
            totals.extend(callers.map(|(caller, totals)| CallerTotals {
                service: name.to_string(),
                caller: caller.clone(),
                rows: totals.rows(now, &service.canary),
            }));
        }
        totals
    }
}

// === impl ByCaller ===

impl ByCaller {
    fn new(canary: GroupName) -> ByCaller {
        ByCaller {
            canary,
            methods: Methods::default(),
            first: HashMap::new(),
            later: HashMap::new(),
        }
    }

    fn add(&mut self, now: Duration, name: &str, subject: &Subject, load: &Load, table: &Table) {
        self.update_methods(now, table);

        let has_room = self.first.len() < FIRST_CALLERS_MAX;
        let caller = if has_room || self.first.contains_key(name) {
            self.first.entry(name.to_owned()).or_insert_with(|| {
                // A verdict only has room for a few callers.
                info!(service = %subject.service, caller = name, "analyzing a caller's reports");
                Caller::default()
            })
        } else {
            let rank = |caller: &Caller| caller.recent_requests(now);
            admit(&mut self.later, LATER_CALLERS_MAX, name.to_owned(), rank)
        };

        match &subject.instance {
            None => {
                let series = caller.groups.entry(subject.called.clone()).or_default();
                series.add(now, load);
                series.add_table(&unsuccessful_rows(table), &self.methods);
            }
            Some(id) if subject.called.as_ref() == Some(&self.canary) => {
                caller.add_canary_instance(now, id, load);
            }
            Some(_) => {}
        }
    }

    fn update_methods(&mut self, now: Duration, table: &Table) {
        if !self.methods.record(now, table) {
            return;
        }

        let callers = self.first.values_mut().chain(self.later.values_mut());
        for series in callers.flat_map(|caller| caller.groups.values_mut()) {
            series.retain_methods(&self.methods);
        }
    }

    fn callers_mut(&mut self) -> impl Iterator<Item = &mut Caller> {
        self.first.values_mut().chain(self.later.values_mut())
    }
}

// === impl Caller ===

impl Caller {
    fn add_canary_instance(&mut self, now: Duration, id: &InstanceId, load: &Load) {
        let unsuccessful = Load {
            requests: load.requests - load.successes(),
            ..*load
        };
        if unsuccessful.requests > 0 {
            let rank = |series: &Series| series.recent_requests(now);
            admit(&mut self.canary_instances, INSTANCES_MAX, id.clone(), rank)
                .add(now, &unsuccessful);
        }
    }

    fn recent_requests(&self, now: Duration) -> u64 {
        let requests = self
            .groups
            .values()
            .map(|series| series.recent_requests(now));
        requests.fold(0, u64::saturating_add)
    }

    fn rows(&self, now: Duration, canary: &GroupName) -> Vec<LoadTotals> {
        let groups = self.groups.iter().map(|(called, series)| LoadTotals {
            methods: series.table(now, TablePeriod::Total),
            ..group_message(now, called, series)
        });
        let instances = self.canary_instances.iter().map(|(id, series)| LoadTotals {
            group: canary.to_string(),
            instance_id: id.to_string(),
            ..series.message(now)
        });
        groups.chain(instances).collect()
    }
}

/// Returns the unsuccessful requests in `table`, counted by status class to keep the table small.
fn unsuccessful_rows(table: &Table) -> Table {
    let mut unsuccessful = table.clone();
    unsuccessful.retain(|_, row| {
        row.status = row.status.class();
        row.sums = Sums {
            requests: row.sums.requests,
            ..Sums::default()
        };
        Fault::Unsuccessful.includes(row.status)
    });
    unsuccessful
}

/// Returns the entry for `key`. If it's new and there's no room, it replaces the lowest-ranked one.
fn admit<K: Clone + Eq + Hash, V: Default>(
    entries: &mut HashMap<K, V>,
    capacity: usize,
    key: K,
    rank: impl Fn(&V) -> u64,
) -> &mut V {
    if entries.len() >= capacity && !entries.contains_key(&key) {
        let lowest = entries.iter().min_by_key(|(_, entry)| rank(entry));
        if let Some(lowest) = lowest.map(|(key, _)| key.clone()) {
            entries.remove(&lowest);
        }
    }
    entries.entry(key).or_default()
}

#[cfg(test)]
mod tests;
