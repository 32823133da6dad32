//! Authorizes and commits changes to leased instances.
//!
//! Both the gRPC and Eureka APIs go through this module, so they enforce the same certificate and
//! quota rules. Instances from a source have no lease and are handled in `sources/writer.rs`.

use std::iter;

use tokio::task::coop::consume_budget;
use tonic::Status;
use tracing::debug;
use trimtab_registry::command::{AdjustInstance, Command, Deregister, RegisterBatch, SetStatus};
use trimtab_registry::instance::{LeaseKey, Ttl};
use trimtab_registry::name::{Address, InstanceId, ServiceName};
use trimtab_registry::outcome::Outcome;
use trimtab_registry::revision::Revision;

use crate::auth::client_connection::ClientConnection;
use crate::auth::client_hosts::ClientHosts;
use crate::cluster::Cluster;
use crate::errors::unexpected_outcome;
use crate::instances::Instances;
use crate::instances::lease::keepalive::expired_instances::RegistrationKey;
use crate::wall_clock;

/// Maximum number of registrations to propose together. Larger batches would delay Raft messages.
const PROPOSAL_BATCH_MAX: usize = 100;

/// Writes instances on behalf of one client.
///
/// Changes fail with `PERMISSION_DENIED` if the client's certificate belongs to another service, or
/// has expired and no longer permits the change.
pub(crate) struct InstanceWriter<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) instances: &'a Instances,
    pub(crate) client: &'a ClientConnection,
}

/// When a protocol's clients register an existing instance again.
///
/// This determines which registrations are accepted from a client whose certificate has expired.
/// Such a client may re-register, which keeps running instances available, but may not add new
/// instances.
#[derive(Clone, Copy)]
pub(crate) enum Reregistration {
    /// The client re-registers with the same attributes after losing its lease.
    AfterLostLease,
    /// The client re-registers on every status change, as Eureka clients do. The address and group
    /// must be unchanged, and the request must come from the instance's host.
    ForEachStatus,
    /// The registry may have lost its data, so it cannot know which instances are new.
    AfterLostData,
}

/// The result of a registration.
pub(crate) struct Grant {
    pub(crate) revision: Revision,
    pub(crate) lease: Revision,
    pub(crate) ttl: Ttl,
}

impl InstanceWriter<'_> {
    /// Atomically registers a batch of instances that share the same attributes.
    pub(crate) async fn register(
        &self,
        request: RegisterBatch,
        reregistration: Reregistration,
    ) -> Result<Grant, Status> {
        let mut results = self
            .register_each(vec![Ok(request)], reregistration)
            .await?;
        results.pop().ok_or_else(missing_outcome)?
    }

    /// Registers each request independently and returns the results in order. `Err` entries are
    /// passed through.
    ///
    /// # Errors
    ///
    /// The whole call fails only if nothing could be proposed.
    pub(crate) async fn register_each(
        &self,
        requests: Vec<Result<RegisterBatch, Status>>,
        reregistration: Reregistration,
    ) -> Result<Vec<Result<Grant, Status>>, Status> {
        let addresses: Vec<&Address> = requests
            .iter()
            .flatten()
            .flat_map(instances_of)
            .map(|(_, address)| address)
            .collect();
        let client_hosts = ClientHosts::for_client(self.client, &addresses).await;

        // A client with an expired certificate may only re-register known instances. Checking that
        // requires up-to-date registry state.
        if self.client.is_expired() {
            self.cluster.raft.read_barrier().await?;
        }

        let mut commands = Vec::with_capacity(requests.len());
        let mut ttls = Vec::with_capacity(requests.len());
        for request in requests {
            // Yield periodically, so that a large batch doesn't starve Raft and other tasks.
            consume_budget().await;
            let authorized = request.and_then(|request| {
                self.log_request(&request);
                self.authorize(request, &client_hosts, reregistration)
            });
            match authorized {
                Ok(batch) => {
                    ttls.push(Ok(batch.first.ttl));
                    commands.push(Command::from(batch));
                }
                Err(rejection) => ttls.push(Err(rejection)),
            }
        }

        let mut outcomes = Vec::with_capacity(commands.len());
        for chunk in commands.chunks(PROPOSAL_BATCH_MAX) {
            // Once a chunk has succeeded, report errors per request. Failing the whole call would
            // hide the leases already granted.
            match self.cluster.raft.propose_many(chunk).await {
                Ok(results) => outcomes.extend(results),
                Err(error) if outcomes.is_empty() => return Err(error.into()),
                Err(error) => outcomes.extend(chunk.iter().map(|_| Err(error.clone()))),
            }
        }

        // `ttls` has an entry for every request, but `outcomes` only covers the authorized ones, so
        // rejected requests must not advance the iterator.
        let mut outcomes = outcomes.into_iter();
        let grant = |ttl: Result<Ttl, Status>| -> Result<Grant, Status> {
            let ttl = ttl?;
            let outcome = outcomes.next().ok_or_else(missing_outcome)?;
            match outcome? {
                Outcome::Registered { revision, lease } => Ok(Grant {
                    revision,
                    lease,
                    ttl,
                }),
                other => Err(unexpected_outcome(&other)),
            }
        };
        let results: Vec<_> = ttls.into_iter().map(grant).collect();

        for rejection in results.iter().filter_map(|result| result.as_ref().err()) {
            debug!(client = %self.client.address, reason = rejection.message(), "registration failed");
        }
        Ok(results)
    }

    pub(crate) async fn set_status(&self, request: SetStatus) -> Result<Revision, Status> {
        self.require_instance(&request.lease.service, &request.lease.instance)
            .await?;
        match self
            .cluster
            .raft
            .propose(Command::SetStatus(request))
            .await?
        {
            Outcome::StatusSet { revision } => Ok(revision),
            other => Err(unexpected_outcome(&other)),
        }
    }

    pub(crate) async fn deregister(
        &self,
        lease: LeaseKey,
        exit_code: Option<u32>,
    ) -> Result<Revision, Status> {
        self.require_instance(&lease.service, &lease.instance)
            .await?;
        let command = Command::Deregister(Deregister {
            lease,
            at: wall_clock::now(),
            identity: self.client.authenticated_identity()?,
            exit_code,
        });
        match self.cluster.raft.propose(command).await? {
            Outcome::Deregistered { revision, .. } => Ok(revision),
            other => Err(unexpected_outcome(&other)),
        }
    }

    /// Drains or undrains an instance when the instance itself asks.
    pub(crate) async fn adjust(&self, request: AdjustInstance) -> Result<(), Status> {
        self.require_instance(&request.service, &request.instance)
            .await?;
        self.cluster
            .raft
            .propose(Command::AdjustInstance(request))
            .await?;
        Ok(())
    }

    fn log_request(&self, request: &RegisterBatch) {
        for (instance, address) in instances_of(request) {
            debug!(
                service = %request.first.service,
                %instance,
                %address,
                group = %request.first.instance.group,
                client = %self.client.address,
                "registration requested"
            );
        }
    }

    /// Authorizes a registration. Fills in `request` with the client's identity and whether the
    /// client runs on the same host as the instances.
    fn authorize(
        &self,
        mut request: RegisterBatch,
        client_hosts: &ClientHosts,
        reregistration: Reregistration,
    ) -> Result<RegisterBatch, Status> {
        let service = &request.first.service;
        self.client.require_service(service)?;
        if self.client.is_expired()
            && let Some(instance) = self.changed_instance(&request, client_hosts, reregistration)
        {
            return Err(self.client.deny_instance_change(service, instance));
        }
        if let Some(reason) = self
            .cluster
            .quota_error(service, &request.first.instance.group)
        {
            return Err(Status::resource_exhausted(reason));
        }

        let are_on_client_host =
            instances_of(&request).all(|(_, address)| client_hosts.contains(address));
        request.first.instance.may_take_address = are_on_client_host;
        request.first.instance.registered_by = self.client.authenticated_identity()?;
        Ok(request)
    }

    /// Returns the first instance in `request` that is new or modified, rather than just
    /// re-registering.
    fn changed_instance<'a>(
        &self,
        request: &'a RegisterBatch,
        client_hosts: &ClientHosts,
        reregistration: Reregistration,
    ) -> Option<&'a InstanceId> {
        let name = &request.first.service;
        let group = &request.first.instance.group;
        let registry = self.cluster.raft.registry();

        let is_reregistration = |id, address| {
            let old = registry
                .service(name)
                .and_then(|service| service.instance(id));
            let new = RegistrationKey::from_request(&request.first, id, address);
            match (reregistration, old) {
                (Reregistration::AfterLostData, _) => true,
                (Reregistration::ForEachStatus, _) if !client_hosts.contains(address) => false,
                (_, None) => self.instances.keepalives.has_expired(&new),
                (Reregistration::AfterLostLease, Some(old)) => {
                    old.suspect_since().is_some()
                        && RegistrationKey::from_instance(name, old) == new
                }
                (Reregistration::ForEachStatus, Some(old)) => {
                    old.address() == address && old.group() == group
                }
            }
        };

        instances_of(request)
            .find(|&(id, address)| !is_reregistration(id, address))
            .map(|(id, _)| id)
    }

    /// Checks that the client may modify an instance. The instance must belong to the client's
    /// service. If the client's certificate has expired, the instance must also run on the client's
    /// host.
    async fn require_instance(&self, service: &ServiceName, id: &InstanceId) -> Result<(), Status> {
        self.client.require_service(service)?;

        let address = || {
            let registry = self.cluster.raft.registry();
            Some(registry.service(service)?.instance(id)?.address().clone())
        };
        if self.client.is_expired()
            && let Some(address) = address()
            && !ClientHosts::for_client(self.client, &[&address])
                .await
                .contains(&address)
        {
            return Err(self.client.deny_instance_change(service, id));
        }
        Ok(())
    }
}

fn instances_of(request: &RegisterBatch) -> impl Iterator<Item = (&InstanceId, &Address)> {
    let first = &request.first.instance;
    let others = request
        .others
        .iter()
        .map(|other| (&other.id, &other.address));
    iter::once((&first.id, &first.address)).chain(others)
}

fn missing_outcome() -> Status {
    Status::unknown("registration was proposed but returned no result")
}
