//! The totals of all replicas at one time, and the calls between two such polls.

use std::collections::{BTreeMap, HashMap};

use trimtab_proto::internal::v1::{
    DependencyTotals, LoadResponse, LoadTotals, RequestTotals, ServiceLoadTotals,
};
use trimtab_registry::replica::ReplicaId;

use crate::causes::FailedRequests;
use crate::dependencies::Requests;
use crate::load::parse_target_group;
use crate::samples::Samples;
use crate::service_load::{ClusterLoad, ServiceLoad};
use crate::table::Table;
use crate::totals;

/// The answers of all replicas to one request for their totals.
#[derive(Debug, Default)]
pub struct Poll {
    /// The process id of each replica. `None` if it did not answer.
    replicas: BTreeMap<ReplicaId, Option<u64>>,
    /// The totals by service, each with its replica.
    services: HashMap<String, Vec<(ReplicaId, ServiceLoadTotals)>>,
    /// The dependencies, by the service of their callers. Each page of a poll repeats the failing
    /// ones.
    dependencies: HashMap<String, HashMap<DependencyRow, DependencyTotals>>,
}

/// Identifies the totals of one dependency among those of the calling service.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
struct DependencyRow {
    replica: ReplicaId,
    caller_group: String,
    /// The called service.
    service: String,
    is_verified: bool,
}

/// The totals at the last poll. They are subtracted from the next poll, so each reported call is in
/// at most one period.
#[derive(Debug, Default)]
pub struct Cursor {
    replicas: BTreeMap<ReplicaId, Option<u64>>,
    totals: HashMap<Row, RowTotals>,
    outgoing: HashMap<(String, DependencyRow), Requests>,
}

/// Identifies one row of the totals of a replica.
#[derive(Debug, Eq, Hash, PartialEq)]
struct Row {
    replica: ReplicaId,
    /// Whether the calls named their group.
    is_by_name: bool,
    /// The names of the service, the group, the kind of the row, the instance and the identity,
    /// joined with spaces. The result is unambiguous, because only the last name can contain a
    /// space.
    names: String,
}

#[derive(Debug)]
struct RowTotals {
    requests: RequestTotals,
    table: Table,
    samples: Samples,
}

/// The calls between two polls.
#[derive(Debug, Default)]
pub struct Period {
    /// The calls to each service, in the order in which the services were named. Calls by rule or
    /// by name are only in the field `by_name`.
    pub services: Vec<ServiceLoad>,
    /// Whether calls may be missing, because a replica has restarted or missed one of the polls.
    pub is_partial: bool,
}

impl Poll {
    /// Adds the answer of a replica, or that it did not answer. A poll of many services has several
    /// answers of each replica. A replica counts only if one process gave all of them.
    pub fn add(&mut self, replica: ReplicaId, response: Option<LoadResponse>) {
        let process = response.as_ref().map(|response| response.process_id);
        let known = self.replicas.entry(replica).or_insert(process);
        if *known != process {
            *known = None;
        }

        let response = response.unwrap_or_default();
        for row in response.dependencies {
            let key = DependencyRow {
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

        for totals in response.services {
            self.services
                .entry(totals.service.clone())
                .or_default()
                .push((replica, totals));
        }
    }

    /// The rows of a service, each with its replica and whether its calls named their group.
    fn rows(&self, service: &str) -> impl Iterator<Item = (ReplicaId, bool, &LoadTotals)> {
        let responses = self.services.get(service).into_iter().flatten();
        responses.flat_map(|(replica, totals)| {
            let by_weight = totals.by_weight.iter().map(|row| (*replica, false, row));
            by_weight.chain(totals.by_name.iter().map(|row| (*replica, true, row)))
        })
    }

    /// The recent calls of each dependency in this poll, by the service and the group of the
    /// callers, and then the called service. A name is empty if the callers have not given it.
    pub fn dependencies(&self) -> BTreeMap<(&str, &str, &str), Requests> {
        let mut sums = BTreeMap::<_, Requests>::new();
        for row in self.dependencies.values().flat_map(HashMap::values) {
            let sum = sums
                .entry((&*row.caller_service, &*row.caller_group, &*row.service))
                .or_default();
            *sum = sum.merge(Requests::from_message(row.recent));
        }
        sums
    }

    /// The recent failed calls between services.
    pub fn failed_requests(&self) -> FailedRequests {
        let mut failed = FailedRequests::default();
        for row in self.dependencies.values().flat_map(HashMap::values) {
            if let (Ok(caller), Ok(service)) = (row.caller_service.parse(), row.service.parse()) {
                failed.add(caller, service, Requests::from_message(row.recent).errors);
            }
        }
        failed
    }

    /// The replicas that did not answer.
    pub fn unreachable(&self) -> impl Iterator<Item = ReplicaId> {
        self.replicas
            .iter()
            .filter(|(_, process)| process.is_none())
            .map(|(replica, _)| *replica)
    }

    /// The failed calls to a service within [`LOAD_WINDOW`](crate::load::LOAD_WINDOW).
    pub fn recent_errors(&self, service: &str) -> u64 {
        self.rows(service)
            .map(|(.., row)| row)
            // The rows of instances and identities repeat calls that the row of their group has.
            .filter(|row| row.instance_id.is_empty() && row.identity.is_empty())
            .map(|row| totals::since(row, None).errors)
            .fold(0, u64::saturating_add)
    }

    /// Forgets the replicas that did not answer, unless they may have callers.
    pub fn forget_idle_replicas(&mut self, may_have_callers: impl Fn(ReplicaId) -> bool) {
        self.replicas
            .retain(|replica, process| process.is_some() || may_have_callers(*replica));
    }

    /// The services with calls, in any order.
    pub(crate) fn services(&self) -> impl Iterator<Item = &str> {
        self.services.keys().map(String::as_str)
    }

    /// The calls within [`LOAD_WINDOW`](crate::load::LOAD_WINDOW).
    pub fn recent(&self) -> ClusterLoad {
        let mut cluster = ClusterLoad::default();
        cluster.unreachable.extend(self.unreachable());
        cluster.failed_requests = self.failed_requests();

        for name in self.services() {
            let service = cluster.services.entry(name.to_owned()).or_default();
            for (_, is_by_name, row) in self.rows(name) {
                let table = Table::from_messages(&row.methods);
                service.add(row, totals::since(row, None), &table, is_by_name);
            }
        }
        cluster
    }
}

impl Cursor {
    /// Returns the calls to these services since the last poll. `None` for the first poll.
    pub fn advance<'a>(
        &mut self,
        poll: &Poll,
        services: impl Iterator<Item = &'a str>,
    ) -> Option<Period> {
        let before = std::mem::take(self);
        self.replicas.clone_from(&poll.replicas);
        self.totals.reserve(before.totals.len());

        let mut period = Period {
            services: Vec::new(),
            is_partial: poll.replicas.values().any(Option::is_none),
        };
        for service in services {
            let mut load = self.advance_requests(&before, poll, service, &mut period.is_partial);
            self.advance_outgoing(&before, poll, service, &mut load);
            period.services.push(load);
        }

        let is_first_poll = before.replicas.is_empty();
        (!is_first_poll).then_some(period)
    }

    /// Stores the totals of the calls to a service, and returns their growth since `before`. Sets
    /// `is_partial` if the growth of a row is not known.
    fn advance_requests(
        &mut self,
        before: &Cursor,
        poll: &Poll,
        service: &str,
        is_partial: &mut bool,
    ) -> ServiceLoad {
        let mut by_weight = ServiceLoad::default();
        let mut by_name = ServiceLoad::default();
        for (replica, is_by_name, row) in poll.rows(service) {
            let kind = if row.is_scraped { "scraped" } else { "" };
            let names = [service, &row.group, kind, &row.instance_id, &row.identity];
            let key = Row {
                replica,
                is_by_name,
                names: names.join(" "),
            };
            let current = RowTotals {
                requests: row.totals.clone().unwrap_or_default(),
                table: Table::from_messages(&row.methods),
                samples: Samples::from_messages(&row.samples),
            };

            if before.has_same_process(poll, replica) {
                let sum = if is_by_name {
                    &mut by_name
                } else {
                    &mut by_weight
                };
                add_delta(sum, row, &current, before.totals.get(&key));
            } else {
                *is_partial = true;
            }
            self.totals.insert(key, current);
        }

        ServiceLoad {
            by_name: by_name.groups,
            ..by_weight
        }
    }

    /// Stores the totals of the verified calls from a service, and adds their growth since `before`
    /// to its `load`.
    fn advance_outgoing(
        &mut self,
        before: &Cursor,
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
                if before.has_same_process(poll, dependency.replica) {
                    let earlier = before.outgoing.get(&key).copied().unwrap_or_default();
                    *sum = sum.merge(total.since(earlier).unwrap_or_default());
                }
            }
            self.outgoing.insert(key, total);
        }
    }

    /// Whether the same process of a replica has answered the last poll and this one. Only then can
    /// its totals be subtracted.
    fn has_same_process(&self, poll: &Poll, replica: ReplicaId) -> bool {
        let process = poll.replicas.get(&replica).copied().flatten();
        process.is_some() && self.replicas.get(&replica) == Some(&process)
    }
}

/// Adds to `sum` the calls by which a row has grown since its `earlier` totals.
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
    sum.add(row, load, &table, false);
    if samples.rows().len() > 0
        && let Ok(target) = parse_target_group(&row.group)
    {
        sum.samples.entry(target).or_default().merge(&samples);
    }
}
