//! `trimtab.v1.Registration`: instance registration, keepalives and deregistration.

use std::pin::Pin;
use std::time::Duration;

use futures_util::{Stream, stream};
use tonic::{Request, Response, Status, Streaming};
use trimtab_proto::v1::registration_server::Registration;
use trimtab_proto::v1::{
    DeregisterRequest, DeregisterResponse, KeepaliveRequest, KeepaliveResponse, RegisterRequest,
    RegisterResponse, SetStatusRequest, SetStatusResponse,
};
use trimtab_registry::command::Register;
use trimtab_registry::rejection::Invalid;
use trimtab_registry::revision::Revision;

use crate::api::Components;
use crate::api::grpc::keepalive_stream::Session;
use crate::auth::client_connection::ClientConnection;
use crate::convert;
use crate::errors::from_invalid;
use crate::instances::writer::{Grant, Reregistration};
use crate::net::admission::quota::{Permit, Resource};
use crate::wall_clock;

const RENEWALS_PER_TTL: u32 = 3;

#[derive(Debug)]
pub struct RegistrationService {
    components: Components,
}

impl RegistrationService {
    pub(crate) fn new(components: Components) -> RegistrationService {
        RegistrationService { components }
    }

    fn build_command(
        &self,
        client: &ClientConnection,
        mut request: RegisterRequest,
    ) -> Result<Register, Status> {
        self.components
            .cluster
            .require_registry(client, request.cluster_id)?;

        // A client's cached route is only useful if it came from a previous cluster.
        let cluster_id = self.components.cluster.raft.cluster_id();
        request.known_route = request
            .known_route
            .filter(|known| known.cluster_id != cluster_id);

        let tls_identity = if request.tls {
            Some(client.instance_identity(&request.service)?.as_str())
        } else {
            None
        };
        convert::parse_register(request, tls_identity, wall_clock::now()).map_err(from_invalid)
    }

    fn reregistration(&self) -> Reregistration {
        let cluster = &self.components.cluster;
        if cluster.warmup_remaining().is_some() || cluster.settle_remaining().is_some() {
            Reregistration::AfterLostData
        } else {
            Reregistration::AfterLostLease
        }
    }

    fn build_response(&self, grant: &Grant) -> RegisterResponse {
        let ttl = Duration::from_millis(grant.ttl.as_millis());
        RegisterResponse {
            revision: grant.revision.0,
            lease: grant.lease.0,
            ttl: Some(convert::duration(ttl)),
            keepalive_interval: Some(convert::duration(ttl / RENEWALS_PER_TTL)),
            cluster_id: self.components.cluster.raft.cluster_id(),
        }
    }
}

type KeepaliveStream = Pin<Box<dyn Stream<Item = Result<KeepaliveResponse, Status>> + Send>>;

#[tonic::async_trait]
impl Registration for RegistrationService {
    async fn register(
        &self,
        request: Request<RegisterRequest>,
    ) -> Result<Response<RegisterResponse>, Status> {
        let client = ClientConnection::from_extensions(request.extensions())?;
        let request = request.into_inner();
        self.components.cluster.raft.check_capacity()?;

        let command = self.build_command(&client, request)?;
        let writer = self.components.writer(&client);
        let grant = writer.register(command, self.reregistration()).await?;
        Ok(Response::new(self.build_response(&grant)))
    }

    type KeepaliveStream = KeepaliveStream;

    async fn keepalive(
        &self,
        request: Request<Streaming<KeepaliveRequest>>,
    ) -> Result<Response<KeepaliveStream>, Status> {
        let client = ClientConnection::from_extensions(request.extensions())?;
        let permit = Permit::for_stream(request.extensions(), Resource::Leases);
        let requests = request.into_inner();
        let session = Session::new(self.components.clone(), client, permit, requests);
        let responses = stream::unfold(session, |mut session| async move {
            let next = session.next_response().await?;
            Some((next, session))
        });
        Ok(Response::new(Box::pin(responses)))
    }

    async fn set_status(
        &self,
        request: Request<SetStatusRequest>,
    ) -> Result<Response<SetStatusResponse>, Status> {
        let client = ClientConnection::from_extensions(request.extensions())?;
        let request = request.get_ref();
        self.components
            .cluster
            .require_registry(&client, request.cluster_id)?;

        let command =
            convert::parse_set_status(request, wall_clock::now()).map_err(from_invalid)?;
        let Revision(revision) = self.components.writer(&client).set_status(command).await?;
        Ok(Response::new(SetStatusResponse { revision }))
    }

    async fn deregister(
        &self,
        request: Request<DeregisterRequest>,
    ) -> Result<Response<DeregisterResponse>, Status> {
        let client = ClientConnection::from_extensions(request.extensions())?;
        let DeregisterRequest {
            lease,
            cluster_id,
            exit_code,
        } = request.into_inner();
        self.components
            .cluster
            .require_registry(&client, cluster_id)?;

        let Some(lease) = lease else {
            return Err(from_invalid(Invalid::new("lease", "", "must be set")));
        };
        let lease = convert::parse_lease_key(&lease).map_err(from_invalid)?;

        let writer = self.components.writer(&client);
        let Revision(revision) = writer.deregister(lease, exit_code).await?;
        Ok(Response::new(DeregisterResponse { revision }))
    }
}
