//! The totals of all replicas at one time, and the calls between two such polls.

use std::collections::{BTreeMap, HashMap};

use trimtab_proto::internal::v1::{
    CallTotals, DependencyTotals, LoadResponse, LoadTotals, ServiceLoadTotals,
};

use crate::causes::FailedCalls;
use crate::dependencies::Calls;
use crate::load::called;
use crate::samples::Samples;
use crate::service_load::{ClusterLoad, ServiceLoad};
use crate::table::Table;
use crate::totals;

/// The answers of all replicas to one request for their totals.
#[derive(Debug, Default)]
pub struct Poll {
    /// The process id of each replica. `None` if it did not answer.
    replicas: BTreeMap<u64, Option<u64>>,
    /// The totals by service, each with its replica.
    services: HashMap<String, Vec<(u64, ServiceLoadTotals)>>,
    /// By the service of their callers. Each page of a poll repeats the failing ones.
    dependencies: HashMap<String, HashMap<DependencyRow, DependencyTotals>>,
}

/// A replica, the group of the callers, the called service, and whether the callers are verified.
type DependencyRow = (u64, String, String, bool);

/// The totals at the last poll. With it, each reported call is in at most one period.
#[derive(Debug, Default)]
pub struct Cursor {
    replicas: BTreeMap<u64, Option<u64>>,
    totals: HashMap<Row, (CallTotals, Table, Samples)>,
    outgoing: HashMap<(String, DependencyRow), Calls>,
}

/// A replica, whether the calls named their group, and the names of a service, a group, the kind of
/// the row, an instance and an identity. Spaces separate the names. Only the last name can have
/// one.
type Row = (u64, bool, String);

/// The calls between two polls.
#[derive(Debug, Default)]
pub struct Period {
    /// In the order in which the services were named. Only `by_name` has the calls by rule or by
    /// name.
    pub services: Vec<ServiceLoad>,
    /// Whether calls may be missing, because a replica has restarted or missed one of the polls.
    pub is_partial: bool,
}

impl Poll {
    /// Adds the answer of a replica, or that it did not answer. A poll of many services has several
    /// answers of each replica. A replica counts only if one process gave all of them.
    pub fn add(&mut self, replica: u64, answer: Option<LoadResponse>) {
        let process = answer.as_ref().map(|answer| answer.process_id);
        let known = self.replicas.entry(replica).or_insert(process);
        if *known != process {
            *known = None;
        }
        let answer = answer.unwrap_or_default();
        for row in answer.dependencies {
            let key = (
                replica,
                row.caller_group.clone(),
                row.service.clone(),
                row.is_verified,
            );
            self.dependencies
                .entry(row.caller_service.clone())
                .or_default()
                .insert(key, row);
        }
        for totals in answer.services {
            let of_service = self.services.entry(totals.service.clone());
            of_service.or_default().push((replica, totals));
        }
    }

    /// The rows of a service, each with its replica and whether its calls named their group.
    fn rows(&self, service: &str) -> impl Iterator<Item = (u64, bool, &LoadTotals)> {
        let answers = self.services.get(service).into_iter().flatten();
        answers.flat_map(|(replica, totals)| {
            let by_weight = totals.by_weight.iter().map(|row| (*replica, false, row));
            by_weight.chain(totals.by_name.iter().map(|row| (*replica, true, row)))
        })
    }

    /// The recent calls of each dependency in this poll, by the service and the group of the
    /// callers, and then the called service. A name is empty if the callers have not given it.
    pub fn dependencies(&self) -> BTreeMap<(&str, &str, &str), Calls> {
        let mut sums = BTreeMap::<_, Calls>::new();
        for row in self.dependencies.values().flat_map(HashMap::values) {
            let sum = sums
                .entry((&*row.caller_service, &*row.caller_group, &*row.service))
                .or_default();
            *sum = sum.merge(Calls::from_message(row.recent));
        }
        sums
    }

    /// The recent failed calls between services.
    pub fn failed_calls(&self) -> FailedCalls {
        let mut failed = FailedCalls::default();
        for row in self.dependencies.values().flat_map(HashMap::values) {
            if let (Ok(caller), Ok(service)) = (row.caller_service.parse(), row.service.parse()) {
                failed.add(caller, service, Calls::from_message(row.recent).errors);
            }
        }
        failed
    }

    /// The replicas that did not answer.
    pub fn unreachable(&self) -> impl Iterator<Item = u64> {
        let silent = self
            .replicas
            .iter()
            .filter(|(_, process)| process.is_none());
        silent.map(|(replica, _)| *replica)
    }

    /// The failed calls to a service within [`LOAD_WINDOW`](crate::load::LOAD_WINDOW).
    pub fn recent_errors(&self, service: &str) -> u64 {
        let rows = self.rows(service).map(|(.., row)| row);
        let of_groups = rows.filter(|row| row.instance_id.is_empty() && row.identity.is_empty());
        of_groups
            .map(|row| totals::since(row, None).errors)
            .fold(0, u64::saturating_add)
    }

    /// Forgets the replicas that did not answer, unless they may have callers.
    pub fn forget_idle_replicas(&mut self, may_have_callers: impl Fn(u64) -> bool) {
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
        cluster.failed_calls = self.failed_calls();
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
            let (mut by_weight, mut by_name) = <(ServiceLoad, ServiceLoad)>::default();
            for (replica, is_by_name, row) in poll.rows(service) {
                let kind = if row.is_scraped { "scraped" } else { "" };
                let names = [service, &row.group, kind, &row.instance_id, &row.identity];
                let key = (replica, is_by_name, names.join(" "));
                let table = Table::from_messages(&row.methods);
                let samples = Samples::from_messages(&row.samples);
                let process = poll.replicas.get(&replica).copied().flatten();
                if process.is_some() && before.replicas.get(&replica) == Some(&process) {
                    let (earlier, mut growth) = (before.totals.get(&key), table.clone());
                    let mut new_samples = samples.clone();
                    if let Some((_, table, samples)) = earlier {
                        growth.subtract(table);
                        new_samples.subtract(samples);
                    }
                    let load = totals::since(row, earlier.map(|(totals, ..)| totals));
                    let sum = if is_by_name {
                        &mut by_name
                    } else {
                        &mut by_weight
                    };
                    sum.add(row, load, &growth, false);
                    if let (1.., Ok(called)) = (new_samples.rows().len(), called(&row.group)) {
                        sum.samples.entry(called).or_default().merge(&new_samples);
                    }
                } else {
                    period.is_partial = true;
                }
                self.totals.insert(
                    key,
                    (row.totals.clone().unwrap_or_default(), table, samples),
                );
            }
            let outgoing = poll.dependencies.get(service).into_iter().flatten();
            for (key, row) in outgoing.filter(|(_, row)| row.is_verified) {
                let (process, total) = (poll.replicas.get(&key.0), Calls::from_message(row.total));
                let is_same_run =
                    process.is_some_and(Option::is_some) && before.replicas.get(&key.0) == process;
                let key = (service.to_owned(), key.clone());
                let earlier = before.outgoing.get(&key).copied().unwrap_or_default();
                if let (Ok(group), Ok(called)) = (row.caller_group.parse(), row.service.parse()) {
                    let growth = total.since(earlier).filter(|_| is_same_run);
                    let sum = by_weight.outgoing.entry((group, called)).or_default();
                    *sum = sum.merge(growth.unwrap_or_default());
                }
                self.outgoing.insert(key, total);
            }
            period.services.push(ServiceLoad {
                by_name: by_name.groups,
                ..by_weight
            });
        }
        (!before.replicas.is_empty()).then_some(period)
    }
}
