//! The totals of all replicas at one time, and the calls between two such polls.

use std::collections::{BTreeMap, HashMap};

use trimtab_proto::internal::v1::{CallTotals, LoadResponse, LoadTotals};

use crate::service_load::{ClusterLoad, ServiceLoad};
use crate::totals;

/// The answers of all replicas to one request for their totals.
#[derive(Debug, Default)]
pub struct Poll {
    /// The process id of each replica. `None` if it did not answer.
    replicas: BTreeMap<u64, Option<u64>>,
    /// The calls that followed the weights, by service, each with its replica.
    by_weight: HashMap<String, Vec<(u64, LoadTotals)>>,
    by_name: Vec<LoadTotals>,
}

/// The totals at the last poll. With it, each reported call is in at most one period.
#[derive(Debug, Default)]
pub struct Cursor {
    replicas: BTreeMap<u64, Option<u64>>,
    totals: HashMap<Row, CallTotals>,
}

/// A replica, and the names of a service, a group, an instance and an identity.
type Row = (u64, [String; 4]);

/// The calls between two polls that followed the weights.
#[derive(Debug, Default)]
pub struct Period {
    /// In the order in which the services were named.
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
        self.by_name.extend(answer.by_name);
        for totals in answer.totals {
            let of_service = self.by_weight.entry(totals.service.clone());
            of_service.or_default().push((replica, totals));
        }
    }

    /// Forgets the replicas that did not answer, unless they may have callers.
    pub fn forget_idle_replicas(&mut self, may_have_callers: impl Fn(u64) -> bool) {
        self.replicas
            .retain(|replica, process| process.is_some() || may_have_callers(*replica));
    }

    /// The services with calls that followed the weights, in any order.
    pub(crate) fn services(&self) -> impl Iterator<Item = &str> {
        self.by_weight.keys().map(String::as_str)
    }

    /// The calls within [`LOAD_WINDOW`](crate::load::LOAD_WINDOW).
    pub fn recent(&self) -> ClusterLoad {
        let mut cluster = ClusterLoad::default();
        let silent = self
            .replicas
            .iter()
            .filter(|(_, process)| process.is_none());
        cluster
            .unreachable
            .extend(silent.map(|(replica, _)| replica));
        let by_weight = self
            .by_weight
            .values()
            .flatten()
            .map(|(_, row)| (row, false));
        for (row, is_by_name) in by_weight.chain(self.by_name.iter().map(|row| (row, true))) {
            let service = cluster.services.entry(row.service.clone()).or_default();
            service.add(row, totals::since(row, None), is_by_name);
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
        let mut period = Period {
            services: Vec::new(),
            is_partial: poll.replicas.values().any(Option::is_none),
        };
        for service in services {
            let mut load = ServiceLoad::default();
            for (replica, row) in poll.by_weight.get(service).into_iter().flatten() {
                let names = [&row.service, &row.group, &row.instance_id, &row.identity];
                let key = (*replica, names.map(String::clone));
                let process = poll.replicas.get(replica).copied().flatten();
                if process.is_some() && before.replicas.get(replica) == Some(&process) {
                    load.add(row, totals::since(row, before.totals.get(&key)), false);
                } else {
                    period.is_partial = true;
                }
                self.totals
                    .insert(key, row.totals.clone().unwrap_or_default());
            }
            period.services.push(load);
        }
        (!before.replicas.is_empty()).then_some(period)
    }
}
