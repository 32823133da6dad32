//! `trimtab.v1.Registration`: instances register, send keepalives and deregister.

use std::iter;
use std::pin::Pin;
use std::time::Duration;

use futures_util::{Stream, stream};
use tokio::task::coop::consume_budget;
use tonic::{Request, Response, Status, Streaming};
use trimtab_proto::v1::register_batch_result::Result as Said;
use trimtab_proto::v1::registration_server::Registration;
use trimtab_proto::v1::{
    DeregisterRequest, DeregisterResponse, KeepaliveRequest, KeepaliveResponse, KnownRoute,
    RegisterBatchRequest, RegisterBatchResponse, RegisterBatchResult, RegisterError,
    RegisterRequest, RegisterResponse, SetStatusRequest, SetStatusResponse,
};
use trimtab_registry::command::{Command, Deregister, RegisterBatch};
use trimtab_registry::instance::{LeaseKey, Ttl};
use trimtab_registry::name::{Address, InstanceId, ServiceName};
use trimtab_registry::outcome::Outcome;
use trimtab_registry::rejection::Invalid;

use crate::api::Parts;
use crate::api::grpc::keepalive_stream::Session;
use crate::auth::client_connection::ClientConnection;
use crate::auth::own_hosts::OwnHosts;
use crate::convert;
use crate::errors::{from_invalid, unexpected_outcome};
use crate::instances::lease::keepalive::expired_instances::Registered;
use crate::net::admission::quota::{Permit, Resource};
use crate::raft::request::COMMANDS_MAX;
use crate::wall_clock;

/// Maximum number of registrations of one call that are proposed together. Large ones would delay
/// the messages of Raft.
const PROPOSED_TOGETHER_MAX: usize = 100;

/// Keepalives per TTL.
const RENEWALS_PER_TTL: u32 = 3;

#[derive(Debug)]
pub struct RegistrationService {
    parts: Parts,
}

impl RegistrationService {
    pub(crate) fn new(parts: Parts) -> RegistrationService {
        RegistrationService { parts }
    }

    /// Refuses a request early when too many are in progress.
    fn room_for(&self, changes: usize) -> Result<(), Status> {
        Ok(self.parts.cluster.raft.room_for(changes)?)
    }

    fn command(
        &self,
        client: &ClientConnection,
        own_hosts: &OwnHosts,
        mut request: RegisterRequest,
    ) -> Result<RegisterBatch, Status> {
        self.parts
            .cluster
            .require_registry(client, request.cluster_id)?;
        let own = self.parts.cluster.raft.cluster_id();
        let is_of_use = |known: &KnownRoute| known.cluster_id != own;
        request.known_route = request.known_route.filter(is_of_use);
        let tls_identity = if request.tls {
            Some(client.instance_identity(&request.service)?.as_str())
        } else {
            None
        };
        let may_take = |address: &Address| own_hosts.contains(address);
        let (identity, now) = (client.proven()?, wall_clock::now_ms());
        let command = convert::register(request, tls_identity, identity, may_take, now);
        let command = command.map_err(from_invalid)?;
        let service = &command.first.service;
        client.require_service(service)?;
        if client.is_expired()
            && let Some(instance) = self.changed_instance(&command)
        {
            return Err(client.changed_instance_refusal(service, instance));
        }
        match (self.parts)
            .cluster
            .size_refusal(service, &command.first.instance.group)
        {
            None => Ok(command),
            Some(reason) => Err(Status::resource_exhausted(reason)),
        }
    }

    /// Lets this replica apply all earlier registrations, if the certificate of the client has
    /// expired: it may only register an instance again.
    async fn catch_up_for(&self, client: &ClientConnection) -> Result<(), Status> {
        if client.is_expired() {
            self.parts.cluster.raft.read_barrier().await?;
        }
        Ok(())
    }

    /// Returns an instance that is new, or would change: its lease is in use, or it has other
    /// attributes. Instances whose leases ended are not new. `None` if there is none, or if the
    /// registry may have lost its data.
    fn changed_instance<'a>(&self, asked: &'a RegisterBatch) -> Option<&'a InstanceId> {
        if self.parts.cluster.new_for().is_some() || self.parts.cluster.registers_within().is_some()
        {
            return None;
        }
        let (name, first) = (&asked.first.service, &asked.first.instance);
        let registry = self.parts.cluster.raft.registry();
        let service = registry.service(name);
        let is_changed = |&(id, address): &(&InstanceId, &Address)| {
            let new = Registered::asked(&asked.first, id, address);
            match service.and_then(|service| service.instance(id)) {
                Some(old) => old.suspect_since().is_none() || Registered::of(name, old) != new,
                None => !self.parts.instances.keepalives.has_expired(&new),
            }
        };
        let others = asked.others.iter().map(|other| (&other.id, &other.address));
        let mut all = iter::once((&first.id, &first.address)).chain(others);
        all.find(is_changed).map(|(id, _)| id)
    }

    /// Refuses changes of an instance on another host, if the certificate of the client has
    /// expired.
    async fn require_own_host(
        &self,
        client: &ClientConnection,
        lease: &LeaseKey,
    ) -> Result<(), Status> {
        if !client.is_expired() {
            return Ok(());
        }
        let address = {
            let registry = self.parts.cluster.raft.registry();
            let service = registry.service(&lease.service);
            match service.and_then(|service| service.instance(&lease.instance)) {
                Some(instance) => instance.address().clone(),
                None => return Ok(()),
            }
        };
        if OwnHosts::of(client, &[address.as_str()])
            .await
            .contains(&address)
        {
            return Ok(());
        }
        Err(client.changed_instance_refusal(&lease.service, &lease.instance))
    }

    fn registered(&self, ttl: Ttl, outcome: &Outcome) -> Result<RegisterResponse, Status> {
        let Outcome::Registered { revision, lease } = outcome else {
            return Err(unexpected_outcome(outcome));
        };
        let ttl = Duration::from_millis(ttl.as_millis());
        Ok(RegisterResponse {
            revision: revision.0,
            lease: lease.0,
            ttl: Some(convert::duration(ttl)),
            keepalive_interval: Some(convert::duration(ttl / RENEWALS_PER_TTL)),
            cluster_id: self.parts.cluster.raft.cluster_id(),
        })
    }

    async fn propose(&self, command: Command) -> Result<Outcome, Status> {
        Ok(self.parts.cluster.raft.propose(command).await?)
    }
}

/// Counts and checks the instances of one call.
fn count(requests: &[RegisterRequest]) -> Result<usize, Status> {
    let count = requests
        .iter()
        .map(|request| 1 + request.others.len())
        .sum();
    if (1..=COMMANDS_MAX).contains(&count) {
        Ok(count)
    } else {
        let rule = "must register 1 to 1,000 instances; send several requests";
        Err(from_invalid(Invalid::new("requests", count, rule)))
    }
}

/// The addresses of all instances of one call.
fn addresses(requests: &[RegisterRequest]) -> Vec<&str> {
    let mut addresses = Vec::new();
    for request in requests {
        addresses.extend(request.instance.iter().map(|first| first.address.as_str()));
        addresses.extend(request.others.iter().map(|other| other.address.as_str()));
    }
    addresses
}

fn refused(status: Status) -> Said {
    Said::Refused(RegisterError {
        code: status.code() as u32,
        message: status.message().to_owned(),
    })
}

type KeepaliveStream = Pin<Box<dyn Stream<Item = Result<KeepaliveResponse, Status>> + Send>>;

#[tonic::async_trait]
impl Registration for RegistrationService {
    async fn register(
        &self,
        request: Request<RegisterRequest>,
    ) -> Result<Response<RegisterResponse>, Status> {
        let client = ClientConnection::of(request.extensions())?;
        let request = request.into_inner();
        self.room_for(count(std::slice::from_ref(&request))?)?;
        let own_hosts = OwnHosts::of(&client, &addresses(std::slice::from_ref(&request))).await;
        self.catch_up_for(&client).await?;
        let command = self.command(&client, &own_hosts, request)?;
        let ttl = command.first.ttl;
        let outcome = self.propose(command.into()).await?;
        self.registered(ttl, &outcome).map(Response::new)
    }

    async fn register_batch(
        &self,
        request: Request<RegisterBatchRequest>,
    ) -> Result<Response<RegisterBatchResponse>, Status> {
        let client = ClientConnection::of(request.extensions())?;
        let requests = request.into_inner().requests;
        self.room_for(count(&requests)?)?;
        for request in &requests {
            self.parts
                .cluster
                .require_registry(&client, request.cluster_id)?;
            // To refuse each of 1,000 instances would take milliseconds. Names that are invalid are
            // refused below.
            if let Ok(service) = ServiceName::parse(&request.service) {
                client.require_service(&service)?;
            }
        }
        let own_hosts = OwnHosts::of(&client, &addresses(&requests)).await;
        self.catch_up_for(&client).await?;
        let mut commands = Vec::with_capacity(requests.len());
        // The TTL of each valid request, or the error.
        let mut checked = Vec::with_capacity(requests.len());
        for request in requests {
            // Other tasks, such as those of Raft, must not wait for the whole batch.
            consume_budget().await;
            checked.push(self.command(&client, &own_hosts, request).map(|command| {
                let ttl = command.first.ttl;
                commands.push(command.into());
                ttl
            }));
        }
        let mut outcomes = Vec::with_capacity(commands.len());
        for part in commands.chunks(PROPOSED_TOGETHER_MAX) {
            match self.parts.cluster.raft.propose_many(part).await {
                Ok(results) => outcomes.extend(results),
                Err(error) if outcomes.is_empty() => return Err(error.into()),
                Err(error) => outcomes.extend(part.iter().map(|_| Err(error.clone()))),
            }
        }
        let mut outcomes = outcomes.into_iter();
        let results = checked.into_iter().map(|checked| {
            let unanswered = || Status::unknown("the log does not have its result");
            let result = checked.and_then(|ttl| {
                let outcome = outcomes.next().ok_or_else(unanswered)?;
                self.registered(ttl, &outcome?)
            });
            RegisterBatchResult {
                result: Some(result.map_or_else(refused, Said::Registered)),
            }
        });
        let results = results.collect();
        Ok(Response::new(RegisterBatchResponse { results }))
    }

    type KeepaliveStream = KeepaliveStream;

    async fn keepalive(
        &self,
        request: Request<Streaming<KeepaliveRequest>>,
    ) -> Result<Response<KeepaliveStream>, Status> {
        let client = ClientConnection::of(request.extensions())?;
        let permit = Permit::for_stream(request.extensions(), Resource::Leases);
        let requests = request.into_inner();
        let session = Session::new(self.parts.clone(), client, permit, requests);
        let responses = stream::unfold(session, |mut session| async move {
            let next = session.next().await?;
            Some((next, session))
        });
        Ok(Response::new(Box::pin(responses)))
    }

    async fn set_status(
        &self,
        request: Request<SetStatusRequest>,
    ) -> Result<Response<SetStatusResponse>, Status> {
        let client = ClientConnection::of(request.extensions())?;
        let request = request.get_ref();
        self.parts
            .cluster
            .require_registry(&client, request.cluster_id)?;
        let command = convert::set_status(request, wall_clock::now_ms()).map_err(from_invalid)?;
        client.require_service(&command.lease.service)?;
        self.require_own_host(&client, &command.lease).await?;
        match self.propose(Command::SetStatus(command)).await? {
            Outcome::StatusSet { revision } => Ok(Response::new(SetStatusResponse {
                revision: revision.0,
            })),
            other => Err(unexpected_outcome(&other)),
        }
    }

    async fn deregister(
        &self,
        request: Request<DeregisterRequest>,
    ) -> Result<Response<DeregisterResponse>, Status> {
        let client = ClientConnection::of(request.extensions())?;
        let DeregisterRequest {
            lease,
            cluster_id,
            exit_code,
        } = request.into_inner();
        self.parts.cluster.require_registry(&client, cluster_id)?;
        let Some(lease) = lease else {
            return Err(from_invalid(Invalid::new("lease", "", "must be set")));
        };
        let lease = convert::lease_key(&lease).map_err(from_invalid)?;
        client.require_service(&lease.service)?;
        self.require_own_host(&client, &lease).await?;
        let command = Command::Deregister(Deregister {
            lease,
            at_ms: wall_clock::now_ms(),
            identity: client.proven()?,
            exit_code,
        });
        match self.propose(command).await? {
            Outcome::Deregistered { revision, .. } => Ok(Response::new(DeregisterResponse {
                revision: revision.0,
            })),
            other => Err(unexpected_outcome(&other)),
        }
    }
}
