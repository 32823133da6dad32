//! The registry, which only `apply` changes.

use std::sync::Arc;

use imbl::OrdMap;

use crate::address_index::Addresses;
use crate::cluster_changes::ClusterState;
use crate::cluster_version::FIRST;
use crate::command::Command;
use crate::event::Event;
use crate::history::RouteChange;
use crate::limits::{HISTORY_MAX, HISTORY_TOTAL_MAX};
use crate::name::ServiceName;
use crate::outcome::{Applied, Outcome};
use crate::rejection::Rejection;
use crate::revision::Position;
use crate::service::Service;
use crate::snapshot::{Snapshot, SnapshotError};
use crate::view::ServiceView;

/// The state of the registry: all services, and what belongs to the cluster. A clone shares its
/// memory until one of the two changes. Cloning takes the same time at any size.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Registry {
    applied: Position,
    pub(crate) cluster_version: u32,
    services: OrdMap<ServiceName, Arc<Service>>,
    addresses: Addresses,
    pub(crate) cluster: Arc<ClusterState>,
}

impl Default for Registry {
    fn default() -> Self {
        Self {
            applied: Position::default(),
            cluster_version: FIRST,
            services: OrdMap::new(),
            addresses: Addresses::default(),
            cluster: Arc::default(),
        }
    }
}

impl Registry {
    /// An empty registry.
    pub fn new() -> Self {
        Self::default()
    }

    /// Applies one committed entry. Its index must be greater than that of the
    /// last entry. The same commands at the same positions create equal
    /// registries.
    ///
    /// Never fails: a command that is rejected changes nothing but
    /// [`Self::applied`] and, if it has a request id, the list of answered
    /// requests.
    pub fn apply(&mut self, at: Position, command: &Command) -> Applied {
        self.skip(at);
        let checked = command
            .identity()
            .map_or(Ok(()), |identity| self.check_identity(identity));
        let done = checked.and_then(|()| self.execute(at, command));
        let done = done.map(
            |Done {
                 outcome,
                 mut events,
             }| {
                events.extend(self.route_changes(&events));
                Applied {
                    outcome: Ok(outcome),
                    events,
                }
            },
        );
        self.limit_history(command);
        match done {
            Ok(applied) => applied,
            Err(rejection) => Applied {
                outcome: Err(rejection),
                events: Vec::new(),
            },
        }
    }

    /// The changes of the last command in the histories of the services that changed.
    fn route_changes(&self, events: &[Event]) -> Vec<Event> {
        let changed = events.iter().filter_map(|event| match event {
            Event::ServiceChanged(name) | Event::ServiceEnded(name, _) => self.service(name),
            _ => None,
        });
        let new = |change: &&Arc<RouteChange>| change.revision == self.applied.revision();
        let changes = changed.flat_map(|service| {
            let routes = service.history().take_while(new);
            routes.chain(service.other_changes().take_while(new))
        });
        changes.cloned().map(Event::RouteChanged).collect()
    }

    fn execute(&mut self, at: Position, command: &Command) -> Result<Done, Rejection> {
        match command {
            Command::Register(asked) => self.register(at, asked, &[]),
            Command::SetStatus(asked) => self.set_status(at, asked),
            Command::Deregister(asked) => Ok(self.deregister(at, asked)),
            Command::ExpireLeases(asked) => self.expire_leases(at, asked),
            Command::Shift(asked) => self.shift(at, asked),
            Command::Rollback(asked) => self.rollback(at, asked),
            Command::Teardown(asked) => self.teardown(at, asked),
            Command::AdjustInstance(asked) => self.adjust(at, asked),
            Command::RegisterBatch(asked) => self.register(at, &asked.first, &asked.others),
            Command::Forget(asked) => self.forget(at, asked),
            Command::Revoke(asked) => self.revoke(at, asked),
            Command::SetClusterVersion(version) => Ok(self.set_cluster_version(*version)),
        }
    }

    /// Keeps fewer changes and requests of each service when there are many services.
    fn limit_history(&mut self, command: &Command) {
        let keep = HISTORY_TOTAL_MAX / self.services.len().max(1);
        if keep >= HISTORY_MAX {
            return;
        }
        let services: Vec<&ServiceName> = match command {
            Command::Shift(asked) => asked.shifts.iter().map(|shift| &shift.service).collect(),
            Command::Rollback(asked) => {
                asked.targets.iter().map(|target| &target.service).collect()
            }
            Command::Teardown(asked) => vec![&asked.service],
            Command::AdjustInstance(asked) => vec![&asked.service],
            _ => return,
        };
        for name in services {
            if let Some(service) = self.service_mut(name) {
                service.limit_history(keep);
            }
        }
    }

    /// Skips a committed entry without a command: the first entry of a new
    /// leader, or a change of membership.
    pub fn skip(&mut self, at: Position) {
        debug_assert!(
            at.index > self.applied.index,
            "applied {at:?} after {:?}",
            self.applied
        );
        self.applied = at;
    }

    /// The position of the last applied entry.
    pub fn applied(&self) -> Position {
        self.applied
    }

    /// The view of a service for callers. `None` if the service does not exist
    /// or has no route.
    pub fn view(&self, service: &ServiceName) -> Option<ServiceView> {
        self.service(service)?.view()
    }

    /// The service with this name. A service that has ended exists until its last instance is
    /// removed.
    pub fn service(&self, name: &ServiceName) -> Option<&Service> {
        self.services.get(name).map(Arc::as_ref)
    }

    /// All services by name.
    pub fn services(&self) -> impl ExactSizeIterator<Item = &Service> {
        self.services.values().map(Arc::as_ref)
    }

    /// The services whose names come after `name`, in order.
    pub fn services_after(&self, name: &str) -> impl Iterator<Item = &Service> {
        use std::ops::Bound::{Excluded, Unbounded};
        self.services
            .range::<_, str>((Excluded(name), Unbounded))
            .map(|(_, service)| service.as_ref())
    }

    /// A snapshot of the current registry.
    pub fn snapshot(&self) -> Snapshot {
        Snapshot {
            applied: self.applied,
            cluster_version: self.cluster_version,
            services: self.services.values().cloned().collect(),
            cluster: Arc::clone(&self.cluster),
        }
    }

    /// Creates a registry from a snapshot.
    ///
    /// # Errors
    /// The snapshot is inconsistent.
    pub fn restore(snapshot: Snapshot) -> Result<Self, SnapshotError> {
        let (applied, cluster_version) = (snapshot.applied, snapshot.cluster_version);
        let cluster = Arc::clone(&snapshot.cluster);
        let services = snapshot.into_services()?;
        Ok(Self {
            applied,
            cluster_version,
            addresses: Addresses::of(services.values().map(Arc::as_ref)),
            services,
            cluster,
        })
    }

    pub(crate) fn service_mut(&mut self, name: &ServiceName) -> Option<&mut Service> {
        self.services.get_mut(name).map(Arc::make_mut)
    }

    /// The registrations of each address.
    pub(crate) fn addresses(&self) -> &Addresses {
        &self.addresses
    }

    /// A service, and the index of addresses.
    pub(crate) fn service_with_addresses(
        &mut self,
        name: &ServiceName,
    ) -> Option<(&mut Service, &mut Addresses)> {
        let service = self.services.get_mut(name).map(Arc::make_mut)?;
        Some((service, &mut self.addresses))
    }

    /// Like [`Self::service_with_addresses`], but creates the service if it
    /// does not exist.
    pub(crate) fn service_or_new(&mut self, name: &ServiceName) -> (&mut Service, &mut Addresses) {
        let now = self.applied.revision();
        let service = self
            .services
            .entry(name.clone())
            .or_insert_with(|| Arc::new(Service::new(name.clone(), now)));
        (Arc::make_mut(service), &mut self.addresses)
    }

    /// Removes a service that has neither a route nor instances.
    pub(crate) fn remove_if_ended(&mut self, name: &ServiceName) {
        let over = |service: &Arc<Service>| service.route.is_none() && service.instances.is_empty();
        if self.services.get(name).is_some_and(over) {
            self.services.remove(name);
        }
    }
}

/// The result of a command that was not refused.
#[derive(Debug)]
pub(crate) struct Done<O = Outcome> {
    pub(crate) outcome: O,
    pub(crate) events: Vec<Event>,
}

impl<O> Done<O> {
    /// A result without events.
    pub(crate) fn without_events(outcome: O) -> Self {
        let events = Vec::new();
        Self { outcome, events }
    }

    pub(crate) fn map<P>(self, f: impl FnOnce(O) -> P) -> Done<P> {
        Done {
            outcome: f(self.outcome),
            events: self.events,
        }
    }
}
