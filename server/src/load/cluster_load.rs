//! The calls of the last seconds, from the totals of all replicas.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use trimtab_proto::internal::v1::{LoadRequest, LoadResponse, LoadTotals};
use trimtab_registry::name::ServiceName;

use crate::load::group_load::{Called, Load};
use crate::load::reports::Reports;
use crate::load::{convert, totals};
use crate::raft::transport::Peers;
use crate::raft::transport::requests::Client;

/// The load of some services within [`LOAD_WINDOW`](super::group_load::LOAD_WINDOW).
#[derive(Clone, Debug, Default)]
pub struct ClusterLoad {
    services: BTreeMap<String, ServiceLoad>,
    /// Replicas that did not answer. The reports of their callers are missing.
    pub unreachable: Vec<u64>,
}

#[derive(Clone, Debug, Default)]
pub struct ServiceLoad {
    pub groups: BTreeMap<Called, Load>,
    /// Failed calls by instance.
    pub instance_errors: BTreeMap<String, u64>,
    /// The calls of the identities that reported failed calls. Empty without TLS.
    pub identities: BTreeMap<String, BTreeMap<Called, Load>>,
}

static NO_LOAD: ServiceLoad = ServiceLoad {
    groups: BTreeMap::new(),
    instance_errors: BTreeMap::new(),
    identities: BTreeMap::new(),
};

impl ClusterLoad {
    /// Asks all replicas. Those that do not answer `within` this time are left out.
    pub async fn collect(
        reports: &Reports,
        started: Instant,
        peers: &Peers,
        services: &[ServiceName],
        within: Duration,
    ) -> ClusterLoad {
        let request = LoadRequest {
            cluster_id: peers.own().cluster_id,
            services: services.iter().map(ToString::to_string).collect(),
        };
        let call = |mut client: Client| {
            let request = request.clone();
            async move { client.load(request).await }
        };
        let mut cluster = ClusterLoad::default();
        for (replica, answer) in peers.ask_all(within, call).await {
            match answer {
                Some(answer) => cluster.add_answer(answer),
                None => cluster.unreachable.push(replica),
            }
        }
        cluster.add_answer(reports.totals(started.elapsed(), services));
        cluster
    }

    pub fn add_answer(&mut self, answer: LoadResponse) {
        for totals in answer.totals {
            let service = self.services.entry(totals.service.clone()).or_default();
            service.add(totals);
        }
    }

    pub fn of(&self, service: &ServiceName) -> &ServiceLoad {
        self.services.get(service.as_str()).unwrap_or(&NO_LOAD)
    }

    pub fn services(&self) -> impl Iterator<Item = &ServiceLoad> {
        self.services.values()
    }
}

impl ServiceLoad {
    /// Ignores an invalid name.
    fn add(&mut self, message: LoadTotals) {
        let Ok(called) = convert::called(&message.group) else {
            return;
        };
        let (later, earlier) = (message.totals, message.before_window);
        let load = Load {
            last_call_age: convert::optional_duration(message.last_call_age),
            ..totals::difference(&later.unwrap_or_default(), &earlier.unwrap_or_default())
        };
        if !message.instance_id.is_empty() {
            let errors = self.instance_errors.entry(message.instance_id).or_default();
            *errors = errors.saturating_add(load.errors);
            return;
        }
        let groups = if message.identity.is_empty() {
            &mut self.groups
        } else if load.calls > 0 {
            self.identities.entry(message.identity).or_default()
        } else {
            return;
        };
        let sum = groups.entry(called).or_default();
        *sum = sum.merge(load);
    }

    /// The calls to the groups: of all callers, then of each identity that reported failed calls.
    /// So false reports of one identity cannot hide failures that another one reports.
    pub fn samples(&self) -> impl Iterator<Item = &BTreeMap<Called, Load>> {
        [&self.groups].into_iter().chain(self.identities.values())
    }

    /// The findings of `check` for the calls of one identity: of those that have any, the identity
    /// with most failed calls. Otherwise the findings for the calls of all callers. Also returns a
    /// sentence about the identities that reported them.
    ///
    /// Reports may be false. So the reports of one identity do not change a finding that names
    /// another identity.
    pub fn findings<T>(
        &self,
        check: impl Fn(&BTreeMap<Called, Load>) -> Vec<T>,
    ) -> (Vec<T>, Option<String>) {
        let errors = |loads: &BTreeMap<Called, Load>| {
            let errors = loads.values().map(|load| load.errors);
            errors.fold(0, u64::saturating_add)
        };
        let all = self.identities.values().map(errors);
        let all = all.fold(0, u64::saturating_add);
        let reporter = (self.identities.iter())
            .map(|(identity, loads)| (identity, errors(loads), check(loads)))
            .filter(|(_, _, findings)| !findings.is_empty())
            .max_by_key(|(_, errors, _)| *errors);
        let (findings, source) = match reporter {
            Some((identity, errors, own)) => (
                own,
                format!("{identity} reported {errors} of the {all} failed calls"),
            ),
            // Without TLS there are no identities.
            None if all == 0 => return (check(&self.groups), None),
            None => (
                check(&self.groups),
                "Only the reports of several identities together show this".to_owned(),
            ),
        };
        (findings, Some(source))
    }
}
