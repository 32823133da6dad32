//! Registration, status reports and deregistration of instances.

use std::collections::{BTreeMap, BTreeSet};
use std::iter;
use std::sync::Arc;

use crate::apply::expire_leases::dedup_service_events;
use crate::apply::reported_routes::{recover, should_recover};
use crate::guards::limits::{check_group_limit, check_instance_limits};
use crate::model::command::{Change, Deregister, Register, SetStatus};
use crate::model::event::{Event, InstanceChange, InstanceChangeKind};
use crate::model::history::ChangeKind;
use crate::model::instance::shared_attributes::{Attributes, SharedAttributes};
use crate::model::instance::{BatchInstance, DeclaredStatus, Instance, LeaseKey, NotReady};
use crate::model::limits::{INSTANCES_PER_ADDRESS_MAX, SERVICES_MAX};
use crate::model::name::{Address, GroupName, InstanceId, ServiceName};
use crate::model::notice::Verb;
use crate::model::outcome::{Outcome, Output};
use crate::model::policy::RoutePolicy;
use crate::model::rejection::{Missing, Rejection};
use crate::model::revision::{Position, Revision};
use crate::model::rollout::Exit;
use crate::model::route::Route;
use crate::model::service::{NewRoute, Service};
use crate::model::state::Registry;
use crate::model::state::address_index::AddressIndex;
use crate::model::text::Reason;
use crate::model::timestamp::Timestamp;
use crate::model::validation_error::Invalid;

/// The number of instances on each side of a new one that are compared with it.
const NEIGHBORS_COMPARED: usize = 8;

/// How many new instances at one address are checked for taking it from earlier registrations.
///
/// An earlier instance keeps its address only against its own process. With a process id, all new
/// instances have the same process, so the first of them finds all earlier instances that lose the
/// address. Without a process id, the instance id stands for the process. The first new instance
/// then misses those with its own id, and the second, which has another id, finds them.
const CLAIMS_PER_ADDRESS_MAX: usize = 2;

impl Registry {
    /// Registers an instance, and `others` with the same attributes.
    pub(crate) fn register(
        &mut self,
        at: Position,
        request: &Register,
        others: &[BatchInstance],
    ) -> Result<Output, Rejection> {
        self.check_not_overtaken(request, others)?;
        let evicted_group = self.check_registration(request, others)?;
        let shared_addresses = self.shared_addresses(request, others)?;

        for id in iter::once(&request.instance.id).chain(others.iter().map(|other| &other.id)) {
            self.record_registration(request, id);
        }

        let (service, addresses) = self.service_or_new(&request.service);
        let attributes = service.share(
            &request.instance.id,
            SharedAttributes::new(&request.instance, request.ttl),
        );
        if let Some(group) = evicted_group {
            service.remove_group(&group);
        }

        let mut events = Vec::with_capacity(others.len() + 4);
        let mut instances = Vec::with_capacity(others.len() + 1);
        let first = BatchInstance::from(request.instance.clone());
        let process = (request.instance.process_id, request.instance.first_lease);
        for member in iter::once(first).chain(others.iter().cloned()) {
            let instance = Instance::new(member, process, attributes.clone(), at.revision());
            let added = insert_instance(service, addresses, instance, request.at, &mut events);
            instances.push(added);
        }

        reconcile_route(service, at.revision(), request, &instances);
        service.revision = at.revision();
        let changed = service.changed();

        let (suspect, trusted) =
            self.claim_addresses(&request.service, &instances, shared_addresses);

        events.push(Event::InstancesChanged(Arc::new(InstanceChange {
            revision: at.revision(),
            at: request.at,
            service: request.service.clone(),
            kind: InstanceChangeKind::Registered,
            instances,
        })));
        events.extend(changed);
        events.extend(trusted.into_iter().map(|key| Event::AddressReused { key }));

        // A SUSPECT instance whose address was taken is removed at once. The removal can announce a
        // service again, but a command creates only one new view of each service.
        if !suspect.is_empty() {
            events.extend(self.remove_reused(at, request.at, &suspect));
            events = dedup_service_events(events);
        }

        let outcome = Outcome::Registered {
            revision: at.revision(),
            lease: at.revision(),
        };
        Ok(Output { outcome, events })
    }

    /// Takes the addresses of new instances from earlier registrations. Returns the suspect leases
    /// and the trusted leases that lose an address.
    ///
    /// `claim_counts` has a counter for each address at which instances were registered before.
    fn claim_addresses(
        &mut self,
        service: &ServiceName,
        instances: &[Arc<Instance>],
        mut claim_counts: BTreeMap<Address, usize>,
    ) -> (Vec<LeaseKey>, Vec<LeaseKey>) {
        let mut all_suspect = Vec::new();
        let mut all_trusted = Vec::new();
        for instance in instances {
            // Without a counter, no instance was at this address before, so none can lose it.
            let Some(count) = claim_counts.get_mut(instance.address()) else {
                continue;
            };

            *count += 1;
            if *count <= CLAIMS_PER_ADDRESS_MAX {
                let (suspect, trusted) = self.leases_displaced_by(service, instance);
                all_suspect.extend(suspect);
                all_trusted.extend(trusted);
            }
        }
        (all_suspect, all_trusted)
    }

    pub(crate) fn set_status(
        &mut self,
        at: Position,
        request: &SetStatus,
    ) -> Result<Output, Rejection> {
        let key = &request.lease;
        let reporter = self.leased_instance(key).ok_or_else(|| Missing::Lease {
            service: key.service.clone(),
            instance: key.instance.clone(),
            lease: key.lease,
        })?;

        // A replica that hung may deliver an earlier report late. Such a report must not replace a
        // newer one, so its sequence number decides. The number 0 means that the order is unknown,
        // and then only the status can be compared.
        let unchanged = match request.sequence {
            0 => reporter.declared_status == request.status,
            sequence => sequence <= reporter.status_sequence,
        };

        let mut events = Vec::new();
        let mut revision = Revision::default();
        if let Some(service) = self.service_mut(&key.service) {
            if !unchanged {
                events.extend(service.edit(&key.instance, |instance| {
                    instance.declared_status = request.status;
                    instance.record_status(request.at, Some(&request.reason));
                    instance.status_sequence = request.sequence.max(instance.status_sequence);
                }));
                create_route(service, at.revision(), &key.instance, request.at);
                service.revision = at.revision();
                events.extend(service.changed());
            }
            revision = service.revision;
        }

        let outcome = Outcome::StatusSet { revision };
        Ok(Output { outcome, events })
    }

    pub(crate) fn deregister(&mut self, at: Position, request: &Deregister) -> Output {
        let key = &request.lease;
        if self.leased_instance(key).is_none() {
            let service = self.service(&key.service);
            return Output::without_events(Outcome::Deregistered {
                revision: service.map_or(at.revision(), Service::revision),
                existed: false,
            });
        }

        // An exit code means that the program has ended by itself, which a rollout counts.
        if request.exit_code.is_some() {
            let exit = Exit {
                at: request.at,
                code: request.exit_code,
            };
            self.record_restart(&key.service, &key.instance, exit);
        }

        let kind = InstanceChangeKind::Deregistered(request.identity.clone());
        Output {
            outcome: Outcome::Deregistered {
                revision: at.revision(),
                existed: true,
            },
            events: self.remove(at, request.at, kind, &key.service, &[&key.instance]),
        }
    }

    /// The instance that holds a lease.
    pub(crate) fn leased_instance(&self, key: &LeaseKey) -> Option<&Arc<Instance>> {
        let instance = self.service(&key.service)?.instance(&key.instance)?;
        (instance.lease == key.lease && instance.origin().is_none()).then_some(instance)
    }

    /// Removes instances of one service. Also removes groups and the service, if they end with
    /// these instances.
    pub(crate) fn remove(
        &mut self,
        at: Position,
        time: Timestamp,
        kind: InstanceChangeKind,
        name: &ServiceName,
        ids: &[&InstanceId],
    ) -> Vec<Event> {
        let mut newest_ended_lease = self.newest_ended_lease;
        let Some((service, addresses)) = self.service_with_addresses(name) else {
            return Vec::new();
        };

        let mut events = Vec::with_capacity(ids.len() + 2);
        let mut instances = Vec::with_capacity(ids.len());
        for id in ids {
            if let Some(instance) = service.remove_instance(id, time) {
                addresses.remove(&service.name, &instance);
                service.remove_group_if_unused(instance.group());
                let key = instance.lease_key(&service.name);
                newest_ended_lease = newest_ended_lease.max(key.lease);
                events.push(Event::LeaseEnded { key });
                instances.push(instance);
            }
        }

        events.push(Event::InstancesChanged(Arc::new(InstanceChange {
            revision: at.revision(),
            at: time,
            service: name.clone(),
            kind,
            instances,
        })));

        service.revision = at.revision();
        events.extend(service.changed());
        self.newest_ended_lease = newest_ended_lease;
        self.remove_if_ended(name);
        events
    }

    /// Rejects a delayed registration that would replace a newer one, or bring back an instance
    /// that has since registered and left.
    ///
    /// Nothing here depends on the process's identity or clock, so it can't be locked out: a retry
    /// starts at a newer revision.
    fn check_not_overtaken(
        &self,
        request: &Register,
        others: &[BatchInstance],
    ) -> Result<(), Rejection> {
        let Some(started) = request.started else {
            return Ok(());
        };

        let service = self.service(&request.service);
        for id in iter::once(&request.instance.id).chain(others.iter().map(|other| &other.id)) {
            let current = service.and_then(|service| service.instance(id));
            if current.map_or(self.newest_ended_lease, |instance| instance.lease) > started {
                let description = format!("register instance {id} of {}", request.service);
                return Err(Rejection::Overtaken { description });
            }
        }
        Ok(())
    }

    /// Checks whether a registration is allowed. Returns the group to remove if the service has no
    /// room for another one.
    fn check_registration(
        &self,
        request: &Register,
        others: &[BatchInstance],
    ) -> Result<Option<GroupName>, Rejection> {
        let spec = &request.instance;
        let mut statuses = iter::once(spec.status).chain(others.iter().map(|other| other.status));
        if statuses.any(|status| status == DeclaredStatus::Draining) {
            return Err(Invalid::new("status", "DRAINING", "must be READY or STARTING").into());
        }

        let mut ids = BTreeSet::from([&spec.id]);
        if let Some(duplicate) = others.iter().find(|other| !ids.insert(&other.id)) {
            return Err(Invalid::new("others.id", &duplicate.id, "must occur only once").into());
        }

        if spec.group.is_remote() {
            return Err(Rejection::GroupRemote(spec.group.clone()));
        }

        let Some(service) = self.service(&request.service) else {
            self.check_service_limit()?;
            return Ok(None);
        };

        let ids: Vec<&InstanceId> = ids.into_iter().collect();
        let mut registered = ids.iter().filter_map(|id| service.instance(id));
        if let Some(synced) = registered.find(|instance| instance.origin().is_some()) {
            return Err(Rejection::IdTaken {
                service: request.service.clone(),
                instance: synced.id().clone(),
            });
        }

        check_instance_limits(service, &ids, &spec.metadata)?;
        if service
            .group(&spec.group)
            .is_some_and(|group| group.retiring)
        {
            return Err(Rejection::GroupRetiring {
                service: request.service.clone(),
                group: spec.group.clone(),
            });
        }
        check_group_limit(service, &spec.group)
    }

    /// Returns the addresses of a registration at which instances are registered already, each with
    /// a counter of 0 for [`Self::claim_addresses`].
    ///
    /// Limits the number of instances of the service at each address, because all of them lose it
    /// to the next process that registers there.
    fn shared_addresses(
        &self,
        request: &Register,
        others: &[BatchInstance],
    ) -> Result<BTreeMap<Address, usize>, Rejection> {
        let first = (&request.instance.address, &request.instance.id);
        let others = others.iter().map(|other| (&other.address, &other.id));
        let mut new_instances: Vec<(&Address, &InstanceId)> =
            iter::once(first).chain(others).collect();
        new_instances.sort_unstable();

        let mut shared = BTreeMap::new();
        for at_address in new_instances.chunk_by(|(left, _), (right, _)| left == right) {
            let (address, _) = at_address[0];
            let mut count = at_address.len();
            if self.addresses().contains(address) {
                // An instance whose id registers here again is replaced, so it must not count
                // twice.
                let remains = |(service, instance): &(&ServiceName, &Arc<Instance>)| {
                    **service == request.service
                        && at_address.binary_search(&(address, instance.id())).is_err()
                };
                let registered = self.registered_at(address, Revision(0), Revision(u64::MAX));
                count += registered.filter(remains).count();
                shared.insert(address.clone(), 0);
            }

            if count > INSTANCES_PER_ADDRESS_MAX {
                return Err(Rejection::Full {
                    description: format!(
                        "the number of instances of service {} at {address}",
                        request.service
                    ),
                    limit: INSTANCES_PER_ADDRESS_MAX as u64,
                    remedy: "register each process once, with its own address".to_owned(),
                    verb: None,
                });
            }
        }
        Ok(shared)
    }

    pub(super) fn check_service_limit(&self) -> Result<(), Rejection> {
        if self.services().len() < SERVICES_MAX {
            return Ok(());
        }
        Err(Rejection::Full {
            description: "the number of services".to_owned(),
            limit: SERVICES_MAX as u64,
            remedy: "forget services that are not used any more".to_owned(),
            verb: Some(Verb::ForgetUnused),
        })
    }
}

/// Recovers the route that a registration reports, or creates the first route of the service.
fn reconcile_route(
    service: &mut Service,
    at: Revision,
    request: &Register,
    instances: &[Arc<Instance>],
) {
    let known = request.known_route.as_deref();
    let older_guess = known.and_then(|known| service.older_guess(known));

    match older_guess.as_ref().or(known) {
        Some(known) if should_recover(service, request.at, known) => {
            let reporter = &request.instance.registered_by;
            recover(service, at, request.at, known, reporter);
        }
        _ if service.route.is_none() => {
            for instance in instances {
                create_route(service, at, instance.id(), request.at);
            }
        }
        Some(known) => service.record_report(known),
        None => {}
    }
}

/// Adds an instance. Replaces an instance with the same id.
fn insert_instance(
    service: &mut Service,
    addresses: &mut AddressIndex,
    mut instance: Instance,
    time: Timestamp,
    events: &mut Vec<Event>,
) -> Arc<Instance> {
    let before = service.remove_instance(&instance.id, time);
    if let Some(before) = &before {
        addresses.remove(&service.name, before);
        let key = before.lease_key(&service.name);
        events.push(Event::LeaseEnded { key });

        // The capacity override and the time since which the instance is not ready survive a new
        // registration in the same group.
        if before.group() == instance.group() {
            instance.capacity_override = before.capacity_override;
            instance.not_ready = before.not_ready.as_ref().map(|old| {
                Box::new(NotReady {
                    since: old.since,
                    reason: Reason::default(),
                })
            });
        }
    }

    instance.record_status(time, None);
    service.inherit_drain(&mut instance, time);
    events.push(Event::LeaseGranted {
        key: instance.lease_key(&service.name),
        ttl: instance.ttl(),
        zone: instance.zone().clone(),
        leaving: instance.force_drained,
    });

    addresses.insert(&service.name, &instance);
    let instance = Arc::new(instance);
    service.insert(Arc::clone(&instance));

    if let Some(before) = before {
        service.remove_group_if_unused(before.group());
    }
    instance
}

/// Gives all traffic to the group of an instance, if the instance is READY and the service has no
/// route. A mere registration is not enough: a release that never becomes ready would hold the
/// route, and the next release would start as a dark group and get no calls.
pub(super) fn create_route(service: &mut Service, at: Revision, id: &InstanceId, time: Timestamp) {
    if service.route.is_some() {
        return;
    }
    let Some(instance) = service.instance(id) else {
        return;
    };

    let group = service.group(instance.group());
    if instance.declared_status != DeclaredStatus::Ready
        || group.is_none_or(|group| group.retiring || group.name.is_remote())
    {
        return;
    }

    let new = NewRoute {
        route: Arc::new(Route::single(
            instance.group().clone(),
            RoutePolicy::default(),
        )),
        kind: ChangeKind::Created,
        restored: None,
    };
    let mut change = Change {
        at: time,
        ..Change::default()
    };
    change.author.identity = instance.registered_by().clone();
    service.set_route(at, new, &change);
}

impl Service {
    /// Returns the attributes of a new instance. To save memory, they share as much as possible
    /// with the attributes of one of its neighbours in the order of ids.
    pub(super) fn share(&self, id: &InstanceId, attributes: SharedAttributes) -> Attributes {
        let position = self
            .instances
            .partition_point(|instance| instance.id() < id);
        let start = position.saturating_sub(NEIGHBORS_COMPARED);
        let end = self.instances.len().min(position + NEIGHBORS_COMPARED);
        Attributes::sharing(attributes, &self.instances[start..end])
    }
}
