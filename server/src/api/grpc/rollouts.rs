//! `trimtab.v1.Rollouts`: starting, controlling and inspecting rollouts.

use tonic::{Request, Response, Status};
use trimtab_proto::v1::rollouts_server::Rollouts;
use trimtab_proto::v1::{
    GetRolloutRequest, GetRolloutResponse, InspectMetricsRequest, InspectMetricsResponse,
    InspectQueriesRequest, InspectQueriesResponse, ListRolloutsRequest, ListRolloutsResponse,
    StartRolloutRequest, StartRolloutResponse, UpdateRolloutRequest, UpdateRolloutResponse,
};

use crate::api::Components;
use crate::operations::principal::Principal;

#[derive(Debug)]
pub(crate) struct RolloutsService {
    components: Components,
}

impl RolloutsService {
    pub(crate) fn new(components: Components) -> RolloutsService {
        RolloutsService { components }
    }
}

#[tonic::async_trait]
impl Rollouts for RolloutsService {
    async fn start_rollout(
        &self,
        request: Request<StartRolloutRequest>,
    ) -> Result<Response<StartRolloutResponse>, Status> {
        let client = Principal::from_extensions(request.extensions())?;
        let response = self
            .components
            .operations
            .start_rollout(client, request.into_inner());
        Ok(Response::new(response.await?))
    }

    async fn update_rollout(
        &self,
        request: Request<UpdateRolloutRequest>,
    ) -> Result<Response<UpdateRolloutResponse>, Status> {
        let client = Principal::from_extensions(request.extensions())?;
        let response = self
            .components
            .operations
            .update_rollout(client, request.into_inner());
        Ok(Response::new(response.await?))
    }

    async fn inspect_queries(
        &self,
        request: Request<InspectQueriesRequest>,
    ) -> Result<Response<InspectQueriesResponse>, Status> {
        let client = Principal::from_extensions(request.extensions())?;
        let response = self
            .components
            .operations
            .inspect_queries(client, request.into_inner());
        Ok(Response::new(response.await?))
    }

    async fn inspect_metrics(
        &self,
        request: Request<InspectMetricsRequest>,
    ) -> Result<Response<InspectMetricsResponse>, Status> {
        let client = Principal::from_extensions(request.extensions())?;
        let response = self
            .components
            .operations
            .inspect_metrics(client, request.into_inner());
        Ok(Response::new(response.await?))
    }

    async fn get_rollout(
        &self,
        request: Request<GetRolloutRequest>,
    ) -> Result<Response<GetRolloutResponse>, Status> {
        let response = self
            .components
            .monitor
            .get_rollout(request.into_inner())
            .await?;
        Ok(Response::new(response))
    }

    async fn list_rollouts(
        &self,
        request: Request<ListRolloutsRequest>,
    ) -> Result<Response<ListRolloutsResponse>, Status> {
        let response = self
            .components
            .monitor
            .list_rollouts(request.into_inner())
            .await?;
        Ok(Response::new(response))
    }
}
