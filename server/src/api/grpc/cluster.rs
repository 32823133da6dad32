//! `trimtab.v1.Cluster`: cluster status, membership, revocations and snapshots.

use tonic::{Request, Response, Status};
use trimtab_proto::v1::cluster_server::Cluster;
use trimtab_proto::v1::{
    AddReplicaRequest, AddReplicaResponse, FinalizeUpgradeRequest, FinalizeUpgradeResponse,
    GetReplicaIdRequest, GetReplicaIdResponse, ListClientsRequest, ListClientsResponse,
    ListRevokedRequest, ListRevokedResponse, PromoteReplicaRequest, PromoteReplicaResponse,
    ReadmitReplicaRequest, ReadmitReplicaResponse, RemoveReplicaRequest, RemoveReplicaResponse,
    RevokeRequest, RevokeResponse, SaveSnapshotRequest, StatusRequest, StatusResponse,
    TestWebhookRequest, TestWebhookResponse, TransferLeadershipRequest, TransferLeadershipResponse,
};
use trimtab_registry::text::Identity;

use crate::api::Components;
use crate::auth::client_connection::ClientConnection;
use crate::cluster::members::{FORWARDED_FOR, Requester};
use crate::cluster::save_snapshot::SnapshotStream;
use crate::errors::from_invalid;

#[derive(Debug)]
pub(crate) struct ClusterService {
    components: Components,
}

impl ClusterService {
    pub(crate) fn new(components: Components) -> ClusterService {
        ClusterService { components }
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn status(
        &self,
        _request: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        Ok(Response::new(
            self.components.monitor.cluster_status().await,
        ))
    }

    async fn get_replica_id(
        &self,
        _request: Request<GetReplicaIdRequest>,
    ) -> Result<Response<GetReplicaIdResponse>, Status> {
        Ok(Response::new(self.components.monitor.get_replica_id()))
    }

    async fn list_clients(
        &self,
        request: Request<ListClientsRequest>,
    ) -> Result<Response<ListClientsResponse>, Status> {
        let response = self
            .components
            .monitor
            .list_clients(request.into_inner())
            .await;
        Ok(Response::new(response))
    }

    async fn add_replica(
        &self,
        request: Request<AddReplicaRequest>,
    ) -> Result<Response<AddReplicaResponse>, Status> {
        let client = requester(&request)?;
        let response = self
            .components
            .cluster
            .add_replica(client, request.into_inner())
            .await?;
        Ok(Response::new(response))
    }

    async fn promote_replica(
        &self,
        request: Request<PromoteReplicaRequest>,
    ) -> Result<Response<PromoteReplicaResponse>, Status> {
        let client = requester(&request)?;
        let response = self
            .components
            .cluster
            .promote_replica(client, request.into_inner())
            .await?;
        Ok(Response::new(response))
    }

    async fn remove_replica(
        &self,
        request: Request<RemoveReplicaRequest>,
    ) -> Result<Response<RemoveReplicaResponse>, Status> {
        let client = requester(&request)?;
        let response = self
            .components
            .cluster
            .remove_replica(client, request.into_inner())
            .await?;
        Ok(Response::new(response))
    }

    async fn readmit_replica(
        &self,
        request: Request<ReadmitReplicaRequest>,
    ) -> Result<Response<ReadmitReplicaResponse>, Status> {
        let client = requester(&request)?;
        let response = self
            .components
            .cluster
            .readmit_replica(client, request.into_inner());
        Ok(Response::new(response.await?))
    }

    async fn transfer_leadership(
        &self,
        request: Request<TransferLeadershipRequest>,
    ) -> Result<Response<TransferLeadershipResponse>, Status> {
        let client = requester(&request)?;
        let response = self
            .components
            .cluster
            .transfer_leadership(client, request.into_inner())
            .await?;
        Ok(Response::new(response))
    }

    async fn finalize_upgrade(
        &self,
        _request: Request<FinalizeUpgradeRequest>,
    ) -> Result<Response<FinalizeUpgradeResponse>, Status> {
        Ok(Response::new(
            self.components.cluster.finalize_upgrade().await?,
        ))
    }

    async fn revoke(
        &self,
        request: Request<RevokeRequest>,
    ) -> Result<Response<RevokeResponse>, Status> {
        let client =
            ClientConnection::from_extensions(request.extensions())?.authenticated_identity()?;
        let response = self
            .components
            .operations
            .revoke(client, request.into_inner())
            .await?;
        Ok(Response::new(response))
    }

    async fn list_revoked(
        &self,
        _request: Request<ListRevokedRequest>,
    ) -> Result<Response<ListRevokedResponse>, Status> {
        Ok(Response::new(
            self.components.operations.list_revoked().await?,
        ))
    }

    async fn test_webhook(
        &self,
        _request: Request<TestWebhookRequest>,
    ) -> Result<Response<TestWebhookResponse>, Status> {
        Ok(Response::new(self.components.monitor.test_webhook().await?))
    }

    type SaveSnapshotStream = SnapshotStream;

    async fn save_snapshot(
        &self,
        request: Request<SaveSnapshotRequest>,
    ) -> Result<Response<SnapshotStream>, Status> {
        let response = self
            .components
            .cluster
            .save_snapshot(request.into_inner())
            .await?;
        Ok(Response::new(response))
    }
}

/// Identifies who requested a membership change, even if another replica forwarded it.
fn requester<T>(request: &Request<T>) -> Result<Requester, Status> {
    let client = ClientConnection::from_extensions(request.extensions())?;
    let forwarded_for = request.metadata().get_bin(FORWARDED_FOR);
    // Only trust a forwarded identity if it comes from another replica.
    let identity = match forwarded_for {
        Some(value) if client.is_replica() => {
            let value = value.to_bytes().unwrap_or_default();
            Identity::parse(&String::from_utf8_lossy(&value)).map_err(from_invalid)?
        }
        _ => client.authenticated_identity()?,
    };
    Ok(Requester {
        identity,
        is_forwarded: forwarded_for.is_some(),
    })
}
