//! Per-service allowlists of source namespaces.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::model::command::SyncedInstance;
use crate::model::limits::{NAMESPACES_MAX, SERVICES_MAX};
use crate::model::name::{Address, ServiceName};
use crate::model::notice::Verb;
use crate::model::rejection::Rejection;
use crate::model::service::Service;
use crate::model::source::{NameConflict, SourceName, SourceNamespace};
use crate::model::state::Registry;

impl Registry {
    /// Returns each service's allowed namespaces, sorted by service.
    pub fn allowed(&self) -> impl Iterator<Item = (&ServiceName, &[SourceNamespace])> {
        self.cluster
            .allowed
            .iter()
            .map(|(name, allowed)| (name, allowed.namespaces.as_slice()))
    }

    /// Returns every source that has at least one allowed namespace.
    pub fn sources(&self) -> BTreeSet<&SourceName> {
        let namespaces = self.allowed().flat_map(|(_, namespaces)| namespaces);
        namespaces.map(|from| &from.source).collect()
    }

    /// Returns the services that accept instances from `source`.
    pub fn services_for_source<'a>(
        &'a self,
        source: &'a SourceName,
    ) -> impl Iterator<Item = &'a Service> {
        self.allowed()
            .filter(move |(_, namespaces)| namespaces.iter().any(|from| from.source == *source))
            .filter_map(|(name, _)| self.service(name))
    }

    /// Returns a service's allowed namespaces, in sorted order.
    pub fn allowed_in(&self, service: &ServiceName) -> &[SourceNamespace] {
        let allowed = self.cluster.allowed.get(service);
        allowed.map_or(&[], |allowed| &allowed.namespaces)
    }

    /// Returns whether the service accepts instances from any source other than a link.
    pub fn has_owning_source(&self, service: &ServiceName) -> bool {
        self.allowed_in(service)
            .iter()
            .any(|from| !from.source.is_link())
    }

    /// Returns the conflict if a service has both authenticated instances, and Pods from a
    /// namespace that no operator has allowed.
    pub fn name_conflict(&self, name: &ServiceName) -> Option<NameConflict> {
        if !self.has_owning_source(name) || self.is_allowlist_confirmed(name) {
            return None;
        }

        let service = self.service(name)?;
        let mut registered = service.leased_instances();
        let instance = registered.find(|instance| !instance.registered_by().as_str().is_empty())?;
        let mut origins = service.instances().filter_map(|instance| instance.origin());
        let origin = origins.find(|origin| !origin.from.source.is_link())?;
        Some(NameConflict {
            origin: origin.clone(),
            instance: instance.id().clone(),
            identity: instance.registered_by().clone(),
        })
    }

    /// Removes and returns the imported instances whose addresses are also in use locally.
    ///
    /// Requests to such an address would never reach the other region. Addresses are compared with
    /// those of all self-registered instances and the Pods of `service`. Other services' Pods are
    /// skipped because they aren't in the address index.
    pub fn take_local_addresses(
        &self,
        service: &ServiceName,
        imported: &mut Vec<SyncedInstance>,
    ) -> Vec<SyncedInstance> {
        let local_addresses: BTreeSet<&Address> = self
            .service(service)
            .into_iter()
            .flat_map(Service::instances)
            .filter(|instance| !instance.group().is_remote())
            .map(|instance| instance.address())
            .collect();

        let is_local = |new: &mut SyncedInstance| {
            local_addresses.contains(&new.address) || self.addresses().contains(&new.address)
        };
        imported.extract_if(.., is_local).collect()
    }

    /// Adds a namespace to the service's allowlist, unless it's already there.
    pub(crate) fn allow(
        &mut self,
        service: &ServiceName,
        from: &SourceNamespace,
    ) -> Result<(), Rejection> {
        let Err(position) = self.allowed_in(service).binary_search(from) else {
            return Ok(());
        };

        if self.allowed_in(service).len() >= NAMESPACES_MAX {
            return Err(Rejection::Full {
                description: format!("the number of namespaces allowed for {service}"),
                limit: NAMESPACES_MAX as u64,
                remedy: "deny unused namespaces".to_owned(),
                verb: Some(Verb::DenySource),
            });
        }

        let by_service = &self.cluster.allowed;
        if by_service.len() >= SERVICES_MAX && !by_service.contains_key(service) {
            return Err(Rejection::Full {
                description: "the number of services with a source".to_owned(),
                limit: SERVICES_MAX as u64,
                remedy: "forget unused services".to_owned(),
                verb: Some(Verb::ForgetUnused),
            });
        }

        let by_service = &mut Arc::make_mut(&mut self.cluster).allowed;
        let allowed = by_service.entry(service.clone()).or_default();
        allowed.namespaces.insert(position, from.clone());
        Ok(())
    }

    /// Applies an operator's request to allow a namespace.
    pub(crate) fn allow_as_operator(
        &mut self,
        service: &ServiceName,
        from: &SourceNamespace,
    ) -> Result<(), Rejection> {
        self.allow(service, from)?;

        if let Some(allowed) = Arc::make_mut(&mut self.cluster).allowed.get_mut(service) {
            allowed.is_confirmed |= !from.source.is_link();
        }
        Ok(())
    }

    /// Applies an operator's request to deny a namespace.
    pub(crate) fn deny_as_operator(&mut self, service: &ServiceName, from: &SourceNamespace) {
        if let Some(allowed) = Arc::make_mut(&mut self.cluster).allowed.get_mut(service) {
            allowed.namespaces.retain(|namespace| namespace != from);
            allowed.is_confirmed |= !from.source.is_link();
        }
    }

    /// Returns whether an operator has edited the service's allowlist.
    pub(crate) fn is_allowlist_confirmed(&self, service: &ServiceName) -> bool {
        let allowed = self.cluster.allowed.get(service);
        allowed.is_some_and(|allowed| allowed.is_confirmed)
    }

    /// Returns whether the service name is unused, so that any namespace can claim it.
    pub(crate) fn is_unclaimed(&self, service: &ServiceName) -> bool {
        let allowed = self.cluster.allowed.get(service);
        let is_claimed =
            allowed.is_some_and(|allowed| allowed.is_confirmed || self.has_owning_source(service));
        self.service(service).is_none() && !is_claimed
    }

    /// Deletes a service's allowlist, returning `false` if it had none.
    pub(crate) fn delete_allowlist(&mut self, service: &ServiceName) -> bool {
        // Check first, so that `make_mut` doesn't copy the cluster state unnecessarily.
        if !self.cluster.allowed.contains_key(service) {
            return false;
        }

        Arc::make_mut(&mut self.cluster)
            .allowed
            .remove(service)
            .is_some()
    }
}
