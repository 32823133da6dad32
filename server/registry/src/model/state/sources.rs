//! The namespaces of sources that may have instances of each service.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::model::command::SyncedInstance;
use crate::model::limits::{NAMESPACES_MAX, SERVICES_MAX};
use crate::model::name::{Address, ServiceName};
use crate::model::notice::Verb;
use crate::model::rejection::Rejection;
use crate::model::service::Service;
use crate::model::source::{SourceName, SourceNamespace};
use crate::model::state::Registry;

impl Registry {
    /// The namespaces that may have instances of each service, by service.
    pub fn allowed(&self) -> impl Iterator<Item = (&ServiceName, &[SourceNamespace])> {
        self.cluster
            .allowed
            .iter()
            .map(|(name, allowed)| (name, allowed.namespaces.as_slice()))
    }

    /// The sources that may have instances.
    pub fn sources(&self) -> BTreeSet<&SourceName> {
        let namespaces = self.allowed().flat_map(|(_, namespaces)| namespaces);
        namespaces.map(|from| &from.source).collect()
    }

    /// The services that may have instances of a source.
    pub fn services_for_source<'a>(
        &'a self,
        source: &'a SourceName,
    ) -> impl Iterator<Item = &'a Service> {
        self.allowed()
            .filter(move |(_, namespaces)| namespaces.iter().any(|from| from.source == *source))
            .filter_map(|(name, _)| self.service(name))
    }

    /// The namespaces that may have instances of one service, sorted.
    pub fn allowed_in(&self, service: &ServiceName) -> &[SourceNamespace] {
        let allowed = self.cluster.allowed.get(service);
        allowed.map_or(&[], |allowed| &allowed.namespaces)
    }

    /// Whether a source that is no link may have instances of this service.
    pub fn has_owning_source(&self, service: &ServiceName) -> bool {
        self.allowed_in(service)
            .iter()
            .any(|from| !from.source.is_link())
    }

    /// Removes the instances whose address an instance of this region has, and returns them. A call
    /// to such an address would not reach the other region.
    ///
    /// The addresses are compared with the leased instances of all services, and with the Pods of
    /// `service`. Pods of other services are not in the index of addresses.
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

    /// Allows a namespace. Returns false if it was allowed before.
    pub(crate) fn allow(
        &mut self,
        service: &ServiceName,
        from: &SourceNamespace,
    ) -> Result<bool, Rejection> {
        let Err(position) = self.allowed_in(service).binary_search(from) else {
            return Ok(false);
        };

        if self.allowed_in(service).len() >= NAMESPACES_MAX {
            return Err(Rejection::Full {
                description: format!("the number of namespaces of service {service}"),
                limit: NAMESPACES_MAX as u64,
                remedy: "deny some".to_owned(),
                verb: Some(Verb::DenySource),
            });
        }

        let by_service = &self.cluster.allowed;
        if by_service.len() >= SERVICES_MAX && !by_service.contains_key(service) {
            return Err(Rejection::Full {
                description: "the number of services of sources".to_owned(),
                limit: SERVICES_MAX as u64,
                remedy: "forget some".to_owned(),
                verb: Some(Verb::ForgetUnused),
            });
        }

        let by_service = &mut Arc::make_mut(&mut self.cluster).allowed;
        let allowed = by_service.entry(service.clone()).or_default();
        allowed.namespaces.insert(position, from.clone());
        Ok(true)
    }

    /// Allows or denies a namespace at the request of an operator.
    pub(crate) fn update_allowed(
        &mut self,
        service: &ServiceName,
        from: &SourceNamespace,
        deny: bool,
    ) -> Result<(), Rejection> {
        if !deny {
            self.allow(service, from)?;
        }

        if let Some(allowed) = Arc::make_mut(&mut self.cluster).allowed.get_mut(service) {
            if deny {
                allowed.namespaces.retain(|other| other != from);
            }
            allowed.is_confirmed |= !from.source.is_link();
        }
        Ok(())
    }

    /// Whether an operator has allowed or denied a namespace in this service.
    pub(crate) fn is_allowed_confirmed(&self, service: &ServiceName) -> bool {
        let allowed = self.cluster.allowed.get(service);
        allowed.is_some_and(|allowed| allowed.is_confirmed)
    }

    /// Whether the name of a service is free for the first namespace that sends instances.
    pub(crate) fn is_unclaimed(&self, service: &ServiceName) -> bool {
        let allowed = self.cluster.allowed.get(service);
        let is_claimed =
            allowed.is_some_and(|allowed| allowed.is_confirmed || self.has_owning_source(service));
        self.service(service).is_none() && !is_claimed
    }

    /// Removes the namespaces of a service. Returns false if it never had any.
    pub(crate) fn forget_allowed(&mut self, service: &ServiceName) -> bool {
        // The check avoids a copy of the cluster's state if there is nothing to remove.
        if !self.cluster.allowed.contains_key(service) {
            return false;
        }

        Arc::make_mut(&mut self.cluster)
            .allowed
            .remove(service)
            .is_some()
    }
}
