//! Gathers the state of services from the registry and from all replicas.
//!
//! The status of one service, the list of all services, the console and the metrics all come from
//! here, so they cannot disagree about an alarm. `describe.rs` turns the facts into a description.

use std::collections::HashMap;
use std::time::Duration;

use tokio::sync::MutexGuard;
use tonic::Status;
use trimtab_load::causes::AlarmsByService;
use trimtab_load::service_load::ClusterLoad;
use trimtab_proto::SERVICES_PER_PAGE_MAX;
use trimtab_proto::internal::v1::TablePeriod;
use trimtab_proto::v1::{
    DescribeAllRequest, DescribeAllResponse, DescribeRequest, DescribeResponse, MassExpiry, Rollout,
};
use trimtab_registry::name::ServiceName;
use trimtab_registry::service::Service;
use trimtab_registry::state::Registry;
use trimtab_registry::timestamp::Timestamp;

use crate::callers::cluster_acks::ClusterAcks;
use crate::convert;
use crate::errors::from_invalid;
use crate::monitor::Monitor;
use crate::monitor::alarms::causes::{self, Incidents};
use crate::monitor::alarms::{self, certificates, other_replicas};
use crate::monitor::describe::{Facts, ServiceFacts, ServiceState, describe, lists};
use crate::monitor::overview::RegistryStatus;
use crate::monitor::service_details::ServiceDetails;
use crate::monitor::stored_state::StoredState;
use crate::raft::transport::query::QUERY_TIMEOUT;
use crate::wall_clock;

/// The services of one gathering.
#[derive(Clone)]
enum Scope {
    /// One service. The replicas name each caller, and send the calls by method and status.
    One(ServiceName),
    /// At most `limit` services whose names follow `after`. The replicas only count callers and
    /// calls, because the lists of many services are too large.
    Page { after: String, limit: usize },
}

/// The services of a scope at one revision. Each list has one entry for each service, in the same
/// order.
#[derive(Default)]
struct Selection {
    registry: Registry,
    names: Vec<ServiceName>,
    /// The revision of each route.
    revisions: Vec<u64>,
    states: Vec<(ServiceState, StoredState)>,
}

impl Monitor {
    /// Describes one service, with its instances and callers.
    ///
    /// # Errors
    /// UNAVAILABLE while this replica has not caught up. NOT_FOUND if the service has no route.
    pub(crate) async fn describe(
        &self,
        request: DescribeRequest,
    ) -> Result<DescribeResponse, Status> {
        let name = ServiceName::parse(&request.service).map_err(from_invalid)?;
        let (facts, describe_lock) = self.gather(Scope::One(name.clone())).await?;
        let [
            service @ ServiceFacts {
                state: ServiceState::Routed(view),
                details,
                ..
            },
        ] = facts.services.as_slice()
        else {
            return Err(self.cluster.unknown_service(&name));
        };

        let mut description = describe(service, &facts);
        lists::add(&mut description, view, details, &facts, |caller| {
            self.callers.part_of(caller)
        });
        for (status, (group, _)) in description.groups.iter_mut().zip(&view.groups) {
            let remaining = self
                .instances
                .keepalives
                .drain_remaining(&(name.clone(), group.clone()));
            status.streams_end_within = remaining.map(convert::duration);
        }

        let replica_alarms = alarms::replica::for_services(self, facts.possibly_stale);
        description.alarms.splice(0..0, replica_alarms);
        // Without a quorum, `replica_alarms` already has an alarm about that. Warnings about the
        // callers of each silent replica would only repeat it.
        if !facts.possibly_stale {
            description.warnings = facts.acks.warnings().collect();
            description
                .alarms
                .extend(alarms::callers::unknown(facts.acks.reasons_to_wait.clone()));
        }
        let stale_sources = &facts.replica_alarms.stale_sources;
        description.alarms.extend(alarms::sources::service_alarms(
            view,
            stale_sources,
            facts.now,
        ));
        alarms::sort(&mut description.alarms);
        drop(describe_lock);

        // A recent status of all services is expensive to gather. It is needed only if this service
        // is part of an incident, whose cause or symptoms are in other services.
        let is_in_incident = description.alarms.iter().any(causes::is_health_alarm)
            && facts.load.failed_requests.involves(&name);
        let others = if is_in_incident {
            self.recent_status().await.ok()
        } else {
            None
        };
        self.explain_incidents(
            std::slice::from_mut(&mut description),
            others.as_deref(),
            &facts,
        );

        Ok(DescribeResponse {
            possibly_stale: facts.possibly_stale,
            rollout: facts.live_rollout.or(description.rollout),
            ..description
        })
    }

    /// Describes one page of the services, without their instances and callers.
    ///
    /// # Errors
    /// UNAVAILABLE while this replica has not caught up.
    pub(crate) async fn describe_all(
        &self,
        DescribeAllRequest { after, limit }: DescribeAllRequest,
    ) -> Result<DescribeAllResponse, Status> {
        let limit = match limit {
            0 => SERVICES_PER_PAGE_MAX,
            limit => limit.min(SERVICES_PER_PAGE_MAX),
        } as usize;
        let (facts, _) = self.gather(Scope::Page { after, limit }).await?;

        let mut alarms = alarms::replica::for_services(self, facts.possibly_stale);
        if !facts.possibly_stale {
            let reasons = facts
                .acks
                .warnings()
                .chain(facts.acks.reasons_to_wait.clone());
            alarms.extend(alarms::callers::unknown(reasons));
        }
        let stale_sources = facts.replica_alarms.stale_sources.iter();
        alarms.extend(
            stale_sources.flat_map(|source| alarms::sources::stale_alarms(source, facts.now)),
        );
        alarms.extend(certificates::summary(
            facts.replica_alarms.certificate_severity(),
        ));
        alarms::sort(&mut alarms);

        let mut services: Vec<_> = facts
            .services
            .iter()
            .map(|service| describe(service, &facts))
            .collect();
        self.explain_incidents(&mut services, self.last_status().as_deref(), &facts);

        let last = facts.services.last();
        let next = last.and_then(|last| facts.registry.services_after(last.name.as_str()).next());
        Ok(DescribeAllResponse {
            services,
            more: next.is_some(),
            possibly_stale: facts.possibly_stale,
            alarms,
        })
    }

    /// Adds the causes and the symptoms to the alarms of `services`. The alarms of all other
    /// services are taken from `others`.
    fn explain_incidents(
        &self,
        services: &mut [DescribeResponse],
        others: Option<&RegistryStatus>,
        facts: &Facts,
    ) {
        for service in services.iter_mut() {
            self.add_alarm_times(service);
        }

        let others = others.into_iter().flat_map(|status| &status.services);
        let all_services = others.chain(services.iter());
        let incidents = Incidents::find(all_services, &facts.load.failed_requests, facts.now);
        for service in services {
            incidents.explain(service, &facts.registry, facts.now);
        }
    }

    /// The services that had an alarm about their calls or instances in the last status.
    pub(crate) fn degraded_services(&self) -> AlarmsByService {
        self.last_status()
            .map(|status| causes::degraded(&status.services, status.at))
            .unwrap_or_default()
    }

    /// Reads the services of `scope` from the registry, and asks all replicas about them. For a
    /// single service, this also returns the guard of `describe_lock`. That lock is taken after the
    /// replicas have answered, so that a slow replica does not block other requests.
    async fn gather(&self, scope: Scope) -> Result<(Facts, Option<MutexGuard<'_, ()>>), Status> {
        self.cluster.require_caught_up()?;
        let possibly_stale = self.cluster.possibly_stale();
        let now = wall_clock::now();

        let selection = scope.clone();
        // All reads use one copy, so that a route and its rollout are those of one revision.
        let read = move |registry: &Registry| Selection::read(registry, &selection, now);
        let Selection {
            registry,
            names,
            revisions,
            states,
        } = self.cluster.raft.read(read).await?;

        let (table, with_certificates) = match &scope {
            Scope::One(name) if names.is_empty() => return Err(self.cluster.unknown_service(name)),
            Scope::One(_) => (TablePeriod::Recent, false),
            // The check of certificates is slow with many clients, so only the first page has it.
            Scope::Page { after, .. } => (TablePeriod::Unspecified, after.is_empty()),
        };
        let first_revision = revisions.first().copied();
        let ((callers, live_rollout), load, replica_alarms) = tokio::join!(
            self.callers_and_rollout(&scope, &registry, &names, revisions),
            self.callers.poll_load(Some(&names), table, QUERY_TIMEOUT),
            other_replicas::collect(self, &names, with_certificates),
        );

        let describe_lock = match scope {
            Scope::One(_) => Some(self.describe_lock.lock().await),
            Scope::Page { .. } => None,
        };
        // A page lists no callers, so only the revision of a single service matters here.
        let acks = callers.acks(&names, first_revision.unwrap_or(0));

        let services = self.service_facts(&registry, names, states, &replica_alarms.mass_expiries);
        let facts = Facts {
            services,
            registry,
            now,
            possibly_stale,
            callers,
            acks,
            load: load.recent(),
            replica_alarms,
            live_rollout,
        };
        Ok((facts, describe_lock))
    }

    /// Asks all replicas for the callers of `names`. For a single service, also asks the leader for
    /// the newest values of the live rollout.
    async fn callers_and_rollout(
        &self,
        scope: &Scope,
        registry: &Registry,
        names: &[ServiceName],
        route_revisions: Vec<u64>,
    ) -> (ClusterAcks, Option<Rollout>) {
        let collector = &self.callers.ack_collector;
        match scope {
            Scope::One(name) => tokio::join!(
                collector.collect(names),
                self.live_rollout_of(registry, name)
            ),
            Scope::Page { .. } => (collector.count(names, route_revisions).await, None),
        }
    }

    /// Adds the details to each service. `states` has the same order as `names`, and
    /// `mass_expiries` is about all of these services.
    fn service_facts(
        &self,
        registry: &Registry,
        names: Vec<ServiceName>,
        states: Vec<(ServiceState, StoredState)>,
        mass_expiries: &[MassExpiry],
    ) -> Vec<ServiceFacts> {
        let mut expiries_by_service: HashMap<&str, Vec<MassExpiry>> = HashMap::new();
        for expiry in mass_expiries {
            expiries_by_service
                .entry(&expiry.service)
                .or_default()
                .push(expiry.clone());
        }

        let mut services = Vec::with_capacity(names.len());
        for (name, (state, stored)) in names.into_iter().zip(states) {
            let expiries = expiries_by_service
                .remove(name.as_str())
                .unwrap_or_default();
            let details = ServiceDetails::new(self, registry, &name, stored, expiries);
            services.push(ServiceFacts {
                name,
                state,
                details,
            });
        }
        services
    }

    /// The recent calls to some services, from the replicas that answer `timeout` this time.
    pub(crate) async fn load(&self, services: &[ServiceName], timeout: Duration) -> ClusterLoad {
        self.callers
            .poll_load(Some(services), TablePeriod::Unspecified, timeout)
            .await
            .recent()
    }

    /// The parts of a service's state that are not in its view.
    pub(super) async fn stored(&self, service: &ServiceName) -> StoredState {
        let name = service.clone();
        let now = wall_clock::now();
        let read = move |registry: &Registry| StoredState::read(registry, &name, now);
        self.cluster.raft.read(read).await.unwrap_or_default()
    }
}

impl Selection {
    fn read(registry: &Registry, scope: &Scope, now: Timestamp) -> Selection {
        let mut selected = Selection {
            registry: registry.clone(),
            ..Selection::default()
        };
        for service in scope.services(registry) {
            let stored = StoredState::read(registry, service.name(), now);
            selected.names.push(service.name().clone());
            selected.revisions.push(service.route_revision().0);
            selected.states.push((ServiceState::new(service), stored));
        }
        selected
    }
}

impl Scope {
    fn services<'a>(&'a self, registry: &'a Registry) -> Vec<&'a Service> {
        match self {
            Scope::One(name) => registry.service(name).into_iter().collect(),
            Scope::Page { after, limit } => registry.services_after(after).take(*limit).collect(),
        }
    }
}
