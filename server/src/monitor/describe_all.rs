//! Describes many services at once.

use std::collections::{BTreeMap, HashMap};

use tonic::Status;
use trimtab_proto::SERVICES_PER_PAGE_MAX;
use trimtab_proto::v1::{
    DescribeAllRequest, DescribeAllResponse, DescribeResponse, GroupStatus, MassExpiry,
};
use trimtab_registry::group::{GroupState, Tally};
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::state::Registry;
use trimtab_registry::view::ServiceView;

use crate::callers::connected::acked_revisions::CallerCount;
use crate::convert;
use crate::monitor::Monitor;
use crate::monitor::alarms::callers::CallerFacts;
use crate::monitor::alarms::{self, certificates, other_replicas};
use crate::monitor::describe::{group_status, overview};
use crate::monitor::service_details::ServiceDetails;
use crate::monitor::service_health;
use crate::monitor::stored_state::StoredState;
use crate::raft::transport::query::ASK_TIMEOUT;
use crate::wall_clock;

type Tallies = BTreeMap<GroupName, Tally>;

/// The replicated state of one service.
struct Row {
    name: ServiceName,
    route_revision: u64,
    state: State,
    stored: StoredState,
}

enum State {
    Routed(ServiceView),
    /// The revision and the groups of a service without a route. It has no view.
    Unrouted(u64, Tallies),
}

impl Monitor {
    /// Describes one page of the services, without their instances and callers.
    ///
    /// # Errors
    /// UNAVAILABLE while this replica has not caught up.
    pub(crate) async fn describe_all(
        &self,
        request: DescribeAllRequest,
    ) -> Result<DescribeAllResponse, Status> {
        self.cluster.require_caught_up()?;
        let possibly_stale = self.cluster.possibly_stale();
        let now_ms = wall_clock::now_ms();
        // The check of certificates takes time with many clients, so only the first page has it.
        let is_first = request.after.is_empty();
        let read = move |registry: &Registry| rows(registry, &request, now_ms);
        let (rows, more) = self.cluster.raft.read(read).await?;

        let names: Vec<_> = rows.iter().map(|row| row.name.clone()).collect();
        let revisions = rows.iter().map(|row| row.route_revision).collect();
        let (cluster, load, facts) = tokio::join!(
            self.callers.ack_collector.count(&names, revisions),
            self.load(&names, ASK_TIMEOUT),
            other_replicas::collect(self, &names, is_first),
        );
        let of_certificates = certificates::summary(facts.certificate_severity());
        let mut mass_expiries: HashMap<String, Vec<MassExpiry>> = HashMap::new();
        for mass_expiry in facts.mass_expiries {
            mass_expiries
                .entry(mass_expiry.service.clone())
                .or_default()
                .push(mass_expiry);
        }
        let services = rows.into_iter().map(
            |Row {
                 name,
                 state,
                 stored,
                 ..
             }| {
                let callers = cluster.count(&name);
                service_health::sum_up(match state {
                    State::Unrouted(revision, groups) => {
                        unrouted(&name, revision, &groups, &stored, callers)
                    }
                    State::Routed(view) => {
                        let callers = CallerFacts {
                            count: callers,
                            ..CallerFacts::default()
                        };
                        let mass_expiries = mass_expiries.remove(name.as_str()).unwrap_or_default();
                        let details = ServiceDetails::new(self, &name, stored, mass_expiries);
                        overview(&view, load.of(&name), &details, &callers)
                    }
                })
            },
        );
        let (mut services, registry): (Vec<_>, _) =
            (services.collect(), self.cluster.raft.registry());
        for service in &mut services {
            alarms::causes::add(service, &load.failing_dependencies, &registry, now_ms);
        }
        let mut alarms = alarms::replica::for_services(self, possibly_stale);
        // Without a quorum one alarm about it is enough.
        if !possibly_stale {
            let acks = cluster.acks(&[], 0);
            let reasons = acks.warnings().chain(acks.reasons_to_wait.clone());
            alarms.extend(alarms::callers::unknown(reasons));
        }
        let silent = facts.silent_sources.iter();
        alarms.extend(silent.flat_map(|source| alarms::sources::silent(source, now_ms)));
        alarms.extend(of_certificates);
        alarms::sort(&mut alarms);
        Ok(DescribeAllResponse {
            services,
            more,
            possibly_stale,
            alarms,
        })
    }
}

/// Reads one page, and whether more services follow.
fn rows(registry: &Registry, request: &DescribeAllRequest, now_ms: u64) -> (Vec<Row>, bool) {
    let limit = match request.limit {
        0 => SERVICES_PER_PAGE_MAX,
        limit => limit.min(SERVICES_PER_PAGE_MAX),
    };
    let mut services = registry.services_after(&request.after);
    let page = services.by_ref().take(limit as usize);
    let rows = page.map(|service| Row {
        name: service.name().clone(),
        route_revision: service.route_revision().0,
        state: match service.view() {
            Some(view) => State::Routed(view),
            None => State::Unrouted(service.revision().0, service.tally()),
        },
        stored: StoredState::of(registry, service.name(), now_ms),
    });
    (rows.collect(), services.next().is_some())
}

/// Describes a service that has no route, because none of its instances was ready yet.
fn unrouted(
    name: &ServiceName,
    revision: u64,
    groups: &Tallies,
    stored: &StoredState,
    callers: CallerCount,
) -> DescribeResponse {
    let groups = groups.iter().map(|(group, tally)| GroupStatus {
        gone_for: stored.gone.get(group).copied().map(convert::duration),
        ..group_status(group, GroupState::Dark, *tally, 0)
    });
    let outage = (callers.callers > 0).then(|| alarms::route::never_ready(name.as_str()));
    DescribeResponse {
        service: name.to_string(),
        revision,
        groups: groups.collect(),
        callers: callers.callers as u32,
        alarms: Vec::from_iter(outage),
        ..DescribeResponse::default()
    }
}
