//! Drains, which keep new requests away from an instance, a host or a zone.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use imbl::OrdMap;

use crate::model::group::Group;
use crate::model::instance::Instance;
use crate::model::name::{Address, GroupName, Host, ServiceName, Zone};
use crate::model::text::{Author, Reason, RequestId};
use crate::model::timestamp::Timestamp;

pub use crate::model::drain_target::DrainTarget;

/// An override that keeps new requests away from instances, regardless of their reported status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Drain {
    /// What is drained.
    pub target: DrainTarget,
    /// For an instance, its group. The drain ends if the ID registers in another one.
    pub group: Option<GroupName>,
    /// For an instance, its address, which identifies its machine after it has stopped.
    pub address: Option<Address>,
    /// When the request was received.
    pub at: Timestamp,
    /// The client that requested the drain.
    pub author: Author,
    /// The reason for the drain.
    pub reason: Reason,
    /// The request's idempotency key.
    pub request_id: RequestId,
    /// When the drain expires, or `None` if it lasts until an explicit undrain.
    pub until: Option<Timestamp>,
    /// The process that drained itself, or `None` if an operator requested the drain.
    pub process: Option<i64>,
}

/// The active drains, which can outlive their instances. Cloning takes constant time.
///
/// They're grouped by [`DrainTarget::service`], so that each service has its own limit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Drains(OrdMap<Option<ServiceName>, Arc<BTreeMap<DrainTarget, Drain>>>);

impl DrainTarget {
    /// Returns every target that selects `instance`, narrowest first.
    pub fn selecting(
        service: &ServiceName,
        instance: &Instance,
    ) -> impl Iterator<Item = Self> + use<> {
        let itself = Self::Instance(service.clone(), instance.id().clone());
        let host = host_of(instance).map(Self::Host);
        let zone = zone_of(instance).cloned().map(Self::Zone);

        std::iter::once(itself).chain(host).chain(zone)
    }

    /// Returns whether the target includes this instance of `service`.
    pub fn selects(&self, service: &ServiceName, instance: &Instance) -> bool {
        // A host or zone drain asks this of every instance, so avoid building all of its targets.
        match self {
            Self::Instance(name, id) => name == service && id == instance.id(),
            Self::Host(host) => host_of(instance).as_ref() == Some(host),
            Self::Zone(zone) => zone_of(instance) == Some(zone),
        }
    }
}

/// Returns the instance's machine. The address of a Pod or of another region's instance doesn't
/// identify one.
fn host_of(instance: &Instance) -> Option<Host> {
    let is_self_registered = instance.origin().is_none();
    is_self_registered.then(|| instance.address().canonical_host())
}

/// Returns the instance's zone, unless it's in another region, whose names may coincide with ours.
fn zone_of(instance: &Instance) -> Option<&Zone> {
    let is_local = !instance.group().is_remote();
    is_local.then(|| instance.zone())
}

/// Formats the drain as a clause, such as "an operator drained host 10.0.0.7 (bad RAM)".
impl fmt::Display for Drain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let subject = self.target.subject();
        if self.process.is_some() {
            return write!(f, "{subject} was drained through its Eureka status");
        }

        match self.reason.as_str() {
            "" => write!(f, "an operator drained {subject}"),
            reason => write!(f, "an operator drained {subject} ({reason})"),
        }
    }
}

impl Drains {
    /// Looks up the drain of exactly this target.
    pub fn get(&self, target: &DrainTarget) -> Option<&Drain> {
        self.0.get(&target.service().cloned())?.get(target)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns every drain.
    pub fn iter(&self) -> impl Iterator<Item = &Drain> {
        self.0.values().flat_map(|drains| drains.values())
    }

    /// Returns the instance drains of `service`, or the host and zone drains if it's `None`.
    pub fn in_scope(
        &self,
        service: Option<&ServiceName>,
    ) -> impl Iterator<Item = &Drain> + use<'_> {
        let drains = self.0.get(&service.cloned());
        drains.into_iter().flat_map(|drains| drains.values())
    }

    /// Returns the narrowest drain that applies to this instance of `service`.
    pub fn covering(&self, service: &ServiceName, instance: &Instance) -> Option<&Drain> {
        // Every registration asks, and most registries have no drains.
        if self.is_empty() {
            return None;
        }
        DrainTarget::selecting(service, instance).find_map(|target| self.get(&target))
    }

    /// Records which drains covered an instance that is leaving `group`, and forgets ended ones.
    pub(crate) fn record_departure(
        &self,
        service: &ServiceName,
        instance: &Instance,
        group: &mut Group,
    ) {
        let targets = &mut group.departed_drains;
        targets.extend(DrainTarget::selecting(service, instance));
        targets.retain(|target| self.get(target).is_some());
        targets.sort();
        targets.dedup();
    }

    pub(crate) fn insert(&mut self, drain: Drain) {
        let drains = self.0.entry(drain.target.service().cloned()).or_default();
        Arc::make_mut(drains).insert(drain.target.clone(), drain);
    }

    pub(crate) fn remove(&mut self, target: &DrainTarget) {
        let scope = target.service().cloned();
        let Some(drains) = self.0.get_mut(&scope) else {
            return;
        };

        Arc::make_mut(drains).remove(target);
        if drains.is_empty() {
            self.0.remove(&scope);
        }
    }

    pub(crate) fn remove_service(&mut self, service: &ServiceName) {
        self.0.remove(&Some(service.clone()));
    }
}

impl FromIterator<Drain> for Drains {
    fn from_iter<I: IntoIterator<Item = Drain>>(iter: I) -> Self {
        let mut drains = Self::default();
        for drain in iter {
            drains.insert(drain);
        }
        drains
    }
}
