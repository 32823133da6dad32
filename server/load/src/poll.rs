//! Collects every replica's totals, and computes the traffic between consecutive polls.

use std::collections::{BTreeMap, HashMap};

use trimtab_proto::internal::v1::{
    CallerTotals, DependencyTotals, LoadResponse, LoadTotals, RequestTotals, ServiceLoadTotals,
};
use trimtab_registry::name::ServiceName;
use trimtab_registry::replica::ReplicaId;

use crate::causes::FailedRequests;
use crate::dependencies::Requests;
use crate::load::parse_target_group;
use crate::rate::{FAILURES_MIN, Rate};
use crate::samples::Samples;
use crate::service_load::{ClusterLoad, Routing, ServiceLoad};
use crate::service_rates::ERROR_RATE_THRESHOLD;
use crate::table::Table;
use crate::totals;

/// A snapshot of every replica's totals.
#[derive(Debug, Default)]
pub struct Poll {
    /// Each replica's process ID, or `None` if it didn't respond.
    process_ids: BTreeMap<ReplicaId, Option<u64>>,
    /// Per-replica totals, keyed by service.
    services: HashMap<String, Vec<(ReplicaId, ServiceLoadTotals)>>,
    /// Per-replica totals for each caller, keyed by the service that it calls.
    callers: HashMap<String, Vec<(ReplicaId, CallerTotals)>>,
    /// Dependency totals, keyed by calling service. Replicas repeat their failing dependencies on
    /// every page of a poll, so the inner map removes the duplicates.
    dependencies: HashMap<String, HashMap<DependencyKey, DependencyTotals>>,
}

/// Key for one of a calling service's dependency totals.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
struct DependencyKey {
    replica: ReplicaId,
    caller_group: String,
    /// The service being called.
    service: String,
    is_verified: bool,
}

/// An edge in the dependency graph, from a release to a service that it calls.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Edge<'a> {
    /// The calling service, or empty if the caller didn't provide it.
    pub caller: &'a str,
    /// The caller's group, or empty if the caller didn't provide it.
    pub caller_group: &'a str,
    /// The service being called.
    pub callee: &'a str,
}

/// The previous poll's totals.
///
/// Subtracting them from the next poll ensures that each request is counted in at most one period.
#[derive(Debug, Default)]
pub struct Cursor {
    process_ids: BTreeMap<ReplicaId, Option<u64>>,
    totals: HashMap<RowKey, RowTotals>,
    /// Dependency totals, keyed by calling service and dependency.
    outgoing: HashMap<(String, DependencyKey), Requests>,
}

/// Key for one row of a replica's totals.
#[derive(Debug, Eq, Hash, PartialEq)]
struct RowKey {
    replica: ReplicaId,
    routing: Routing,
    /// The service, group, row kind, instance and identity or caller, joined with spaces. Only the
    /// last part can contain a space, so different rows never share a key.
    names: String,
}

#[derive(Debug)]
struct RowTotals {
    requests: RequestTotals,
    table: Table,
    samples: Samples,
}

impl From<&LoadTotals> for RowTotals {
    fn from(row: &LoadTotals) -> RowTotals {
        RowTotals {
            requests: row.totals.clone().unwrap_or_default(),
            table: Table::from_messages(&row.methods),
            samples: Samples::from_messages(&row.samples),
        }
    }
}

/// The traffic between two polls.
#[derive(Debug, Default)]
pub struct Period {
    /// Traffic per service, in the order requested. Requests routed by name or rule appear only in
    /// `routed_by_name`.
    pub services: Vec<ServiceLoad>,
    /// Whether requests may be missing because a replica restarted or missed a poll.
    pub is_partial: bool,
}

impl Poll {
    /// Records a replica's response, or `None` if it didn't respond.
    ///
    /// Large polls are paginated. A replica counts as unreachable unless the same process served
    /// every page.
    pub fn record(&mut self, replica: ReplicaId, response: Option<LoadResponse>) {
        let process_id = response.as_ref().map(|response| response.process_id);
        let recorded_id = self.process_ids.entry(replica).or_insert(process_id);
        if *recorded_id != process_id {
            *recorded_id = None;
        }

        let response = response.unwrap_or_default();
        for row in response.dependencies {
            let key = DependencyKey {
                replica,
                caller_group: row.caller_group.clone(),
                service: row.service.clone(),
                is_verified: row.is_verified,
            };
            self.dependencies
                .entry(row.caller_service.clone())
                .or_default()
                .insert(key, row);
        }

        for totals in response.callers {
            self.callers
                .entry(totals.service.clone())
                .or_default()
                .push((replica, totals));
        }

        for totals in response.services {
            self.services
                .entry(totals.service.clone())
                .or_default()
                .push((replica, totals));
        }
    }

    /// Returns a service's rows from every replica.
    fn rows(&self, service: &str) -> impl Iterator<Item = (ReplicaId, Routing, &LoadTotals)> {
        let responses = self.services.get(service).into_iter().flatten();
        responses.flat_map(|(replica, totals)| {
            let by_weight = totals
                .by_weight
                .iter()
                .map(|row| (*replica, Routing::ByWeight, row));
            let by_name = totals
                .by_name
                .iter()
                .map(|row| (*replica, Routing::ByName, row));
            by_weight.chain(by_name)
        })
    }

    /// Returns recent traffic for each edge in the dependency graph.
    pub fn dependencies(&self) -> BTreeMap<Edge<'_>, Requests> {
        let mut sums = BTreeMap::<_, Requests>::new();
        for row in self.dependencies.values().flat_map(HashMap::values) {
            let edge = Edge {
                caller: &row.caller_service,
                caller_group: &row.caller_group,
                callee: &row.service,
            };
            let sum = sums.entry(edge).or_default();
            *sum = sum.merge(Requests::from_message(row.recent));
        }
        sums
    }

    /// Returns the recent failed requests between services.
    pub fn failed_requests(&self) -> FailedRequests {
        let mut failed = FailedRequests::default();
        for row in self.dependencies.values().flat_map(HashMap::values) {
            if let (Ok(caller), Ok(service)) = (row.caller_service.parse(), row.service.parse()) {
                failed.record(caller, service, Requests::from_message(row.recent).errors);
            }
        }
        failed
    }

    /// Returns the services whose recent errors may be enough for a service-wide alarm.
    ///
    /// This overestimates error rates, because replicas usually omit dependencies without errors.
    pub fn failing_services(&self) -> Vec<ServiceName> {
        let mut rates = BTreeMap::<&str, Rate>::new();
        for row in self.dependencies.values().flat_map(HashMap::values) {
            let recent = Requests::from_message(row.recent);
            let rate = rates.entry(row.service.as_str()).or_default();
            *rate = rate.merge(Rate {
                requests: recent.requests,
                faults: recent.errors,
            });
        }

        rates
            .into_iter()
            .filter(|(_, rate)| {
                rate.faults >= FAILURES_MIN && rate.fraction() >= ERROR_RATE_THRESHOLD
            })
            .filter_map(|(service, _)| service.parse().ok())
            .collect()
    }

    /// Returns the replicas that didn't respond.
    pub fn unreachable(&self) -> impl Iterator<Item = ReplicaId> {
        self.process_ids
            .iter()
            .filter(|(_, process_id)| process_id.is_none())
            .map(|(replica, _)| *replica)
    }

    /// Returns a service's error count for the last [`LOAD_WINDOW`](crate::load::LOAD_WINDOW).
    pub fn recent_errors(&self, service: &str) -> u64 {
        self.rows(service)
            .map(|(.., row)| row)
            // Instance and identity rows duplicate requests that are already in their group's row.
            .filter(|row| row.instance_id.is_empty() && row.identity.is_empty())
            .map(|row| totals::since(row, None).errors)
            .fold(0, u64::saturating_add)
    }

    /// Returns the services that have an instance with recent faults.
    pub fn services_with_instance_faults(&self) -> impl Iterator<Item = &str> {
        self.services().filter(|service| {
            self.rows(service).any(|(.., row)| {
                !row.instance_id.is_empty() && totals::since(row, None).has_faults()
            })
        })
    }

    /// Drops unreachable replicas that are known to have no callers.
    pub fn forget_idle_replicas(&mut self, may_have_callers: impl Fn(ReplicaId) -> bool) {
        self.process_ids
            .retain(|replica, process_id| process_id.is_some() || may_have_callers(*replica));
    }

    /// Returns the services that have traffic, in arbitrary order.
    pub(crate) fn services(&self) -> impl Iterator<Item = &str> {
        self.services.keys().map(String::as_str)
    }

    /// Returns the traffic in the last [`LOAD_WINDOW`](crate::load::LOAD_WINDOW).
    pub fn recent(&self) -> ClusterLoad {
        let mut cluster = ClusterLoad::default();
        cluster.unreachable.extend(self.unreachable());
        cluster.failed_requests = self.failed_requests();

        for name in self.services() {
            let service = cluster.services.entry(name.to_owned()).or_default();
            for (_, routing, row) in self.rows(name) {
                let table = Table::from_messages(&row.methods);
                service.merge_row(row, totals::since(row, None), &table, routing);
            }
            service.reconcile_instances();
        }
        cluster
    }
}

impl Cursor {
    /// Returns the traffic to `services` since the previous poll, or `None` on the first poll.
    pub fn advance<'a>(
        &mut self,
        poll: &Poll,
        services: impl Iterator<Item = &'a str>,
    ) -> Option<Period> {
        let previous = std::mem::take(self);
        self.process_ids.clone_from(&poll.process_ids);
        self.totals.reserve(previous.totals.len());

        let mut period = Period {
            services: Vec::new(),
            is_partial: poll.process_ids.values().any(Option::is_none),
        };
        for service in services {
            let mut load = self.advance_requests(&previous, poll, service, &mut period.is_partial);
            self.advance_callers(&previous, poll, service, &mut load);
            self.advance_outgoing(&previous, poll, service, &mut load);
            period.services.push(load);
        }

        let is_first_poll = previous.process_ids.is_empty();
        if is_first_poll { None } else { Some(period) }
    }

    /// Saves a service's inbound totals and returns their increase since `previous`.
    ///
    /// Sets `is_partial` if any row's increase is unknown.
    fn advance_requests(
        &mut self,
        previous: &Cursor,
        poll: &Poll,
        service: &str,
        is_partial: &mut bool,
    ) -> ServiceLoad {
        let mut by_weight = ServiceLoad::default();
        let mut by_name = ServiceLoad::default();
        for (replica, routing, row) in poll.rows(service) {
            let kind = if row.is_scraped { "scraped" } else { "" };
            let names = [service, &row.group, kind, &row.instance_id, &row.identity];
            let key = RowKey {
                replica,
                routing,
                names: names.join(" "),
            };
            let current = RowTotals::from(row);

            if previous.has_same_process(poll, replica) {
                let sum = match routing {
                    Routing::ByWeight => &mut by_weight,
                    Routing::ByName => &mut by_name,
                };
                add_delta(sum, row, &current, previous.totals.get(&key));
            } else {
                *is_partial = true;
            }
            self.totals.insert(key, current);
        }

        by_weight.reconcile_instances();
        by_name.reconcile_instances();
        ServiceLoad {
            routed_by_name: by_name.groups,
            instances_by_name: by_name.instances,
            ..by_weight
        }
    }

    /// Saves the totals of a service's callers and adds their increase to `load`.
    fn advance_callers(
        &mut self,
        previous: &Cursor,
        poll: &Poll,
        service: &str,
        load: &mut ServiceLoad,
    ) {
        for (replica, totals) in poll.callers.get(service).into_iter().flatten() {
            let sum = load.callers.entry(totals.caller.clone()).or_default();
            for row in &totals.rows {
                let names = [
                    service,
                    &row.group,
                    "caller",
                    &row.instance_id,
                    &totals.caller,
                ];
                let key = RowKey {
                    replica: *replica,
                    routing: Routing::ByWeight,
                    names: names.join(" "),
                };
                let current = RowTotals::from(row);

                if previous.has_same_process(poll, *replica) {
                    add_delta(sum, row, &current, previous.totals.get(&key));
                }
                self.totals.insert(key, current);
            }
        }
    }

    /// Saves a service's verified outbound totals and adds their increase to `load`.
    fn advance_outgoing(
        &mut self,
        previous: &Cursor,
        poll: &Poll,
        service: &str,
        load: &mut ServiceLoad,
    ) {
        let outgoing = poll.dependencies.get(service).into_iter().flatten();
        for (dependency, row) in outgoing.filter(|(_, row)| row.is_verified) {
            let key = (service.to_owned(), dependency.clone());
            let total = Requests::from_message(row.total);

            if let (Ok(group), Ok(target)) = (row.caller_group.parse(), row.service.parse()) {
                let sum = load.outgoing.entry((group, target)).or_default();
                if previous.has_same_process(poll, dependency.replica) {
                    let earlier = previous.outgoing.get(&key).copied().unwrap_or_default();
                    *sum = sum.merge(total.since(earlier).unwrap_or_default());
                }
            }
            self.outgoing.insert(key, total);
        }
    }

    /// Returns whether the same replica process served both polls, making their totals comparable.
    fn has_same_process(&self, poll: &Poll, replica: ReplicaId) -> bool {
        let process_id = poll.process_ids.get(&replica).copied().flatten();
        process_id.is_some() && self.process_ids.get(&replica) == Some(&process_id)
    }
}

/// Adds a row's increase since `earlier` to `sum`.
fn add_delta(
    sum: &mut ServiceLoad,
    row: &LoadTotals,
    current: &RowTotals,
    earlier: Option<&RowTotals>,
) {
    let mut table = current.table.clone();
    let mut samples = current.samples.clone();
    if let Some(earlier) = earlier {
        table.subtract(&earlier.table);
        samples.subtract(&earlier.samples);
    }

    let load = totals::since(row, earlier.map(|earlier| &earlier.requests));
    // The caller keeps one sum per kind of routing, so `sum.routed_by_name` isn't needed.
    sum.merge_row(row, load, &table, Routing::ByWeight);
    if samples.rows().len() > 0
        && let Ok(target) = parse_target_group(&row.group)
    {
        sum.samples.entry(target).or_default().merge(&samples);
    }
}
