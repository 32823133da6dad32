//! An index of registrations by address. It finds instances whose address another process
//! registered later.
//!
//! An address belongs to the process that registered it last. A process that
//! only registers again after it lost its lease does not take the address.
//! Instances that other processes registered there earlier must send a
//! keepalive soon: see [`AddressReused`](crate::event::Event::AddressReused). They are removed when
//! they become SUSPECT. Instances that send keepalives stay, and [`Registry::address_conflicts`]
//! lists them.
//!
//! A service must not end the instances of another one by registering their addresses:
//! - An instance that serves TLS loses its address only to its own identity. Callers verify the
//!   identity, so a call cannot reach another service.
//! - Other instances lose it only to their own service, or to a client that may take it: see
//!   [`InstanceSpec::may_take_address`](crate::model::instance::InstanceSpec::may_take_address).
//!
//! Where these rules keep both registrations, an operator must decide: see
//! [`Registry::unproven_claims`].

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdSet;

use crate::model::instance::{Instance, LeaseKey};
use crate::model::name::{Address, InstanceId, ServiceName};
use crate::model::revision::Revision;
use crate::model::service::Service;
use crate::model::state::Registry;

/// One registration of an address. Ordered by address, then from old to new.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Claim {
    address: Address,
    /// See [`Instance::address_since`].
    since: Revision,
    /// The service and the instance. `None` in the bounds of a range.
    holder: Option<(ServiceName, InstanceId)>,
}

/// All registrations, ordered by address. Derived from the services.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AddressIndex(OrdSet<Claim>);

/// An address that several processes have registered, all of which send
/// keepalives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressConflict {
    /// The address.
    pub address: Address,
    /// The instances at this address with their services, oldest registration
    /// first.
    pub instances: Vec<(ServiceName, Arc<Instance>)>,
}

/// A registration that did not take its address from an earlier one of another service, because it
/// had no proof.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnprovenClaim {
    /// The earlier instance, with its service. This instance is SUSPECT, or has no proof either.
    pub earlier: (ServiceName, Arc<Instance>),
    /// The later instance, with its service. It is not SUSPECT.
    pub later: (ServiceName, Arc<Instance>),
}

impl AddressConflict {
    /// The instance that has the address, with its service. A later instance has the address only
    /// if it may take it from the earlier holder.
    pub fn holder(&self) -> Option<&(ServiceName, Arc<Instance>)> {
        self.instances.iter().reduce(|holder, later| {
            if takes_address((&later.0, &later.1), (&holder.0, &holder.1)) {
                later
            } else {
                holder
            }
        })
    }
}

impl Claim {
    fn new(service: &ServiceName, instance: &Instance) -> Self {
        Self {
            address: instance.address().clone(),
            since: instance.address_since(),
            holder: Some((service.clone(), instance.id().clone())),
        }
    }

    /// Comes before all registrations of the address at revision `since` or later.
    fn bound(address: &Address, since: Revision) -> Self {
        Self {
            address: address.clone(),
            since,
            holder: None,
        }
    }
}

impl AddressIndex {
    /// Builds the index from all services.
    pub(crate) fn from_services<'a>(services: impl Iterator<Item = &'a Service>) -> Self {
        let claims = services.flat_map(|service| {
            let instances = service.leased_instances();
            instances.map(|instance| Claim::new(service.name(), instance))
        });
        Self(claims.collect())
    }

    /// Whether an instance is registered at this address.
    pub(crate) fn contains(&self, address: &Address) -> bool {
        let next = self.0.get_next(&Claim::bound(address, Revision(0)));
        next.is_some_and(|next| next.address == *address)
    }

    pub(crate) fn insert(&mut self, service: &ServiceName, instance: &Instance) {
        self.0.insert(Claim::new(service, instance));
    }

    pub(crate) fn remove(&mut self, service: &ServiceName, instance: &Instance) {
        self.0.remove(&Claim::new(service, instance));
    }
}

/// Whether an instance that registered an address later ends the earlier registration.
fn takes_address(
    (later_service, later): (&ServiceName, &Arc<Instance>),
    (service, earlier): (&ServiceName, &Arc<Instance>),
) -> bool {
    let is_allowed = match earlier.tls_identity() {
        None => service == later_service || later.may_take_address(),
        identity => identity == later.tls_identity(),
    };
    is_allowed && !later.is_same_process_as(earlier)
}

impl Registry {
    /// The address conflicts that involve instances of `service`. Ignores instances that are
    /// SUSPECT or leaving, because they get no calls.
    pub fn address_conflicts(&self, service: &ServiceName) -> Vec<AddressConflict> {
        let addresses: BTreeSet<&Address> = self
            .service(service)
            .into_iter()
            .flat_map(Service::instances)
            .map(|instance| instance.address())
            .collect();

        addresses
            .into_iter()
            .filter_map(|address| self.conflict_at(service, address))
            .collect()
    }

    /// The conflict at one address, if it involves an instance of `service`.
    fn conflict_at(&self, service: &ServiceName, address: &Address) -> Option<AddressConflict> {
        let is_serving = |name: &ServiceName, instance: &Instance| {
            let is_leaving = self
                .service(name)
                .is_none_or(|service| service.is_leaving(instance));
            instance.suspect_since().is_none() && !is_leaving
        };
        let serving: Vec<_> = self
            .registered_at(address, Revision(0), Revision(u64::MAX))
            .filter(|(name, instance)| is_serving(name, instance))
            .collect();

        // A service may register the address of another service. That concerns the callers of
        // `service` only if the foreign registration can take the address from one of its
        // instances.
        let ours: Vec<_> = serving
            .iter()
            .copied()
            .filter(|(name, _)| *name == service)
            .collect();
        let mut instances = Vec::new();
        for (name, instance) in serving {
            if name == service || ours.iter().any(|our| takes_address((name, instance), *our)) {
                instances.push((name.clone(), Arc::clone(instance)));
            }
        }

        let (_, first) = instances.first()?;
        let is_shared = instances
            .iter()
            .any(|(_, instance)| !instance.is_same_process_as(first));
        (is_shared && !ours.is_empty()).then(|| AddressConflict {
            address: address.clone(),
            instances,
        })
    }

    /// The unproven claims that involve instances of `service`, at most one for each instance.
    ///
    /// A claim does not count against an instance that sends keepalives and has a proof. Otherwise
    /// each service could raise alarms for all others.
    pub fn unproven_claims(&self, name: &ServiceName) -> Vec<UnprovenClaim> {
        type Registered<'a> = (&'a ServiceName, &'a Arc<Instance>);
        let remains = |(name, instance): Registered<'_>| {
            let service = self.service(name);
            service.is_some_and(|service| !service.is_leaving(instance))
        };
        let is_claim = |earlier: Registered<'_>, later: Registered<'_>| {
            let (_, earlier_instance) = earlier;
            let (_, later_instance) = later;
            let has_proof =
                earlier_instance.may_take_address() || earlier_instance.tls_identity().is_some();
            (earlier_instance.suspect_since().is_some() || !has_proof)
                && later_instance.suspect_since().is_none()
                && !later_instance.is_same_process_as(earlier_instance)
                && !takes_address(later, earlier)
                && remains(earlier)
                && remains(later)
        };

        let instances = self
            .service(name)
            .into_iter()
            .flat_map(Service::leased_instances);
        let claims = instances.filter_map(|instance| {
            let ours = (name, instance);
            let registered =
                self.registered_at(instance.address(), Revision(0), Revision(u64::MAX));
            let mut pairs = registered.filter(|other| other.0 != name).map(|other| {
                if other.1.address_since() < instance.address_since() {
                    (other, ours)
                } else {
                    (ours, other)
                }
            });

            let (earlier, later) = pairs.find(|(earlier, later)| is_claim(*earlier, *later))?;
            Some(UnprovenClaim {
                earlier: (earlier.0.clone(), Arc::clone(earlier.1)),
                later: (later.0.clone(), Arc::clone(later.1)),
            })
        });
        claims.collect()
    }

    /// Whether another process registered the address of an instance later.
    pub(crate) fn has_lost_address(&self, key: &LeaseKey) -> bool {
        let Some(instance) = self.leased_instance(key) else {
            return false;
        };
        let next = Revision(instance.address_since().0.saturating_add(1));
        self.registered_at(instance.address(), next, Revision(u64::MAX))
            .any(|later| takes_address(later, (&key.service, instance)))
    }

    /// The leases of all instances whose address another process registered
    /// later.
    pub fn with_reused_address(&self) -> Vec<LeaseKey> {
        let mut claims = self.addresses().0.iter().peekable();
        let mut found = Vec::new();
        while let Some(claim) = claims.next() {
            // The claims are ordered by address, from old to new. Only a claim that is followed by
            // another one for the same address can have lost it, which rules out most claims
            // cheaply.
            let next = claims.peek().filter(|next| next.address == claim.address);
            if next.is_some()
                && let Some((service, instance)) = self.claimant(claim)
            {
                found.push(instance.lease_key(service));
            }
        }

        found.retain(|key| self.has_lost_address(key));
        found
    }

    /// The instances that lose their address to a newly registered instance. Returns the SUSPECT
    /// instances first, then the others.
    pub(crate) fn leases_displaced_by(
        &self,
        service: &ServiceName,
        instance: &Arc<Instance>,
    ) -> (Vec<LeaseKey>, Vec<LeaseKey>) {
        let since = instance.address_since();
        let earlier = || {
            self.registered_at(instance.address(), Revision(0), since)
                .rev()
        };

        // If the same process made the last registration, it already took the address from the
        // others.
        let is_same_process = |(_, last): (_, &Arc<Instance>)| {
            instance.process_id.is_some() && last.is_same_process_as(instance)
        };
        if earlier().next().is_none_or(is_same_process) {
            return Default::default();
        }

        let losing = earlier().filter(|other| takes_address((service, instance), *other));
        let (suspect, trusted): (Vec<_>, Vec<_>) =
            losing.partition(|(_, other)| other.suspect_since().is_some());
        let keys = |found: Vec<(&ServiceName, &Arc<Instance>)>| {
            found
                .into_iter()
                .map(|(service, other)| other.lease_key(service))
                .collect()
        };
        (keys(suspect), keys(trusted))
    }

    /// The instance that made a claim, with its service.
    fn claimant(&self, claim: &Claim) -> Option<(&ServiceName, &Arc<Instance>)> {
        let (service, instance) = claim.holder.as_ref()?;
        let service = self.service(service)?;
        Some((service.name(), service.instance(instance)?))
    }

    /// The instances that registered `address` at revision `from` or later, and before revision
    /// `before`. Oldest registration first.
    pub(crate) fn registered_at(
        &self,
        address: &Address,
        from: Revision,
        before: Revision,
    ) -> impl DoubleEndedIterator<Item = (&ServiceName, &Arc<Instance>)> {
        let range = Claim::bound(address, from)..Claim::bound(address, before);
        self.addresses()
            .0
            .range(range)
            .filter_map(|claim| self.claimant(claim))
    }
}
