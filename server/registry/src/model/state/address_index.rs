//! Indexes registrations by address to detect address reuse.
//!
//! An address belongs to the process that registered it most recently, not counting re-registration
//! after a lost lease. Older instances at that address must send a keepalive soon (see
//! [`AddressReused`](crate::event::Event::AddressReused)), and are removed as soon as they become
//! SUSPECT. If they keep sending keepalives, they stay registered and are reported by
//! [`Registry::address_conflicts`].
//!
//! Two rules keep a service from evicting another's instances by registering their addresses:
//!
//! - A TLS instance can only be displaced by one with the same identity. This is safe because
//!   callers verify the identity, so their requests can't reach the wrong service.
//! - A plaintext instance can only be displaced by its own service, or by a registration with
//!   [`InstanceSpec::may_take_address`](crate::model::instance::InstanceSpec::may_take_address).
//!
//! When these rules leave both registrations in place, [`Registry::unproven_claims`] reports them
//! for an operator to resolve.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdSet;

use crate::model::instance::{Instance, LeaseKey};
use crate::model::name::{Address, InstanceId, ServiceName};
use crate::model::revision::Revision;
use crate::model::service::Service;
use crate::model::state::Registry;

/// An instance and the name of its service.
type Registered<'a> = (&'a ServiceName, &'a Arc<Instance>);

/// An instance's claim to an address. Sorts by address, then oldest first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Claim {
    address: Address,
    /// See [`Instance::address_since`].
    since: Revision,
    /// The claiming instance, or `None` if this value is only a range bound.
    holder: Option<(ServiceName, InstanceId)>,
}

/// All self-registered instances, sorted by address. Rebuilt when a snapshot is loaded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AddressIndex(OrdSet<Claim>);

/// An address registered by multiple processes that are all still sending keepalives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressConflict {
    /// The contested address.
    pub address: Address,
    /// The instances at this address with their services, oldest registration
    /// first.
    pub instances: Vec<(ServiceName, Arc<Instance>)>,
}

/// A registration at an address that another service's instance already uses. The new registration
/// couldn't prove ownership of the address, so both instances stay registered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnprovenClaim {
    /// The earlier instance and its service. This instance is SUSPECT, or can't prove
    /// ownership of the address either.
    pub earlier: (ServiceName, Arc<Instance>),
    /// The later instance and its service. It's never SUSPECT.
    pub later: (ServiceName, Arc<Instance>),
}

/// The leases that lose their address to a new instance.
#[derive(Debug, Default)]
pub(crate) struct DisplacedLeases {
    pub(crate) suspect: Vec<LeaseKey>,
    /// Leases of instances that aren't SUSPECT.
    pub(crate) trusted: Vec<LeaseKey>,
}

impl AddressConflict {
    /// Returns the instance that owns the address, and its service.
    ///
    /// A later registration only becomes the owner if it's allowed to displace the previous one.
    pub fn holder(&self) -> Option<&(ServiceName, Arc<Instance>)> {
        self.instances.iter().reduce(|holder, later| {
            let (holder_service, holder_instance) = holder;
            let (later_service, later_instance) = later;
            if takes_address(
                (later_service, later_instance),
                (holder_service, holder_instance),
            ) {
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

    /// Returns a range bound that sorts just before any claim to `address` at revision `since`.
    fn bound(address: &Address, since: Revision) -> Self {
        Self {
            address: address.clone(),
            since,
            holder: None,
        }
    }
}

impl AddressIndex {
    pub(crate) fn from_services<'a>(services: impl Iterator<Item = &'a Service>) -> Self {
        let claims = services.flat_map(|service| {
            let instances = service.leased_instances();
            instances.map(|instance| Claim::new(service.name(), instance))
        });
        Self(claims.collect())
    }

    /// Returns whether any instance is registered at `address`.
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

/// Returns whether `later` displaces `earlier` from their shared address.
fn takes_address(
    (later_service, later): Registered<'_>,
    (earlier_service, earlier): Registered<'_>,
) -> bool {
    let is_allowed = match earlier.tls_identity() {
        None => earlier_service == later_service || later.may_take_address(),
        identity => identity == later.tls_identity(),
    };
    is_allowed && !later.is_same_process_as(earlier)
}

impl Registry {
    /// Returns the address conflicts involving `service`.
    ///
    /// SUSPECT and leaving instances are ignored, since callers already avoid them.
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

    /// Returns the conflict at `address`, if it involves an instance of `service`.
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

        // Ignore other services' registrations unless they could displace one of this service's
        // instances. The rest don't affect this service's callers.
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

    /// Returns the unproven claims involving a service, at most one per instance.
    ///
    /// A claim is ignored if the earlier instance is alive and has proven that it owns the address.
    /// Otherwise, any service could trigger alarms for other services at will.
    pub fn unproven_claims(&self, name: &ServiceName) -> Vec<UnprovenClaim> {
        let instances = self
            .service(name)
            .into_iter()
            .flat_map(Service::leased_instances);
        instances
            .filter_map(|instance| self.find_unproven_claim(name, instance))
            .collect()
    }

    /// Returns the first unproven claim between `instance` and an instance of another service.
    fn find_unproven_claim(
        &self,
        service: &ServiceName,
        instance: &Arc<Instance>,
    ) -> Option<UnprovenClaim> {
        let to_owned =
            |(service, instance): Registered<'_>| (service.clone(), Arc::clone(instance));

        let registrations = self.registered_at(instance.address(), Revision(0), Revision(u64::MAX));
        for (rival_service, rival) in registrations {
            if rival_service == service {
                continue;
            }

            let (earlier, later) = if rival.address_since() < instance.address_since() {
                ((rival_service, rival), (service, instance))
            } else {
                ((service, instance), (rival_service, rival))
            };
            if self.is_unproven_claim(earlier, later) {
                return Some(UnprovenClaim {
                    earlier: to_owned(earlier),
                    later: to_owned(later),
                });
            }
        }
        None
    }

    fn is_unproven_claim(&self, earlier: Registered<'_>, later: Registered<'_>) -> bool {
        let (_, earlier_instance) = earlier;
        let has_proof =
            earlier_instance.may_take_address() || earlier_instance.tls_identity().is_some();
        if has_proof && earlier_instance.suspect_since().is_none() {
            return false;
        }

        let (_, later_instance) = later;
        let is_live_rival = later_instance.suspect_since().is_none()
            && !later_instance.is_same_process_as(earlier_instance);
        let remains = |(name, instance): Registered<'_>| {
            let service = self.service(name);
            service.is_some_and(|service| !service.is_leaving(instance))
        };
        is_live_rival && !takes_address(later, earlier) && remains(earlier) && remains(later)
    }

    /// Returns whether another process has taken over this instance's address.
    pub(crate) fn has_lost_address(&self, key: &LeaseKey) -> bool {
        let Some(instance) = self.leased_instance(key) else {
            return false;
        };
        let next = Revision(instance.address_since().0.saturating_add(1));
        self.registered_at(instance.address(), next, Revision(u64::MAX))
            .any(|later| takes_address(later, (&key.service, instance)))
    }

    /// Returns the leases of all instances whose address another process has taken over.
    pub fn displaced_leases(&self) -> Vec<LeaseKey> {
        let mut claims = self.addresses().0.iter().peekable();
        let mut leases = Vec::new();
        while let Some(claim) = claims.next() {
            // Claims are sorted by address and then by age, so a displaced claim is always followed
            // by another claim to the same address. Checking for that cheaply rules out most
            // claims.
            let has_later_claim = claims
                .peek()
                .is_some_and(|next| next.address == claim.address);
            if has_later_claim && let Some((service, instance)) = self.claimant(claim) {
                leases.push(instance.lease_key(service));
            }
        }

        leases.retain(|key| self.has_lost_address(key));
        leases
    }

    /// Returns the leases that a new instance displaces.
    pub(crate) fn leases_displaced_by(
        &self,
        service: &ServiceName,
        instance: &Arc<Instance>,
    ) -> DisplacedLeases {
        let since = instance.address_since();
        let earlier = || {
            self.registered_at(instance.address(), Revision(0), since)
                .rev()
        };

        // There's nothing to displace if this is the first registration at the address, or if the
        // previous one came from the same process and has already displaced the older instances.
        let is_same_process = |(_, last): (_, &Arc<Instance>)| {
            instance.process_id.is_some() && last.is_same_process_as(instance)
        };
        if earlier().next().is_none_or(is_same_process) {
            return DisplacedLeases::default();
        }

        let mut displaced = DisplacedLeases::default();
        for (rival_service, rival) in earlier() {
            if !takes_address((service, instance), (rival_service, rival)) {
                continue;
            }

            let lease = rival.lease_key(rival_service);
            if rival.suspect_since().is_some() {
                displaced.suspect.push(lease);
            } else {
                displaced.trusted.push(lease);
            }
        }
        displaced
    }

    /// Looks up the service and instance behind a claim.
    fn claimant(&self, claim: &Claim) -> Option<(&ServiceName, &Arc<Instance>)> {
        let (service, instance) = claim.holder.as_ref()?;
        let service = self.service(service)?;
        Some((service.name(), service.instance(instance)?))
    }

    /// Returns the instances that claimed `address` in revisions `from..before`, oldest first.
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
