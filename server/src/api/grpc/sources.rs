//! `trimtab.v1.Sources`: instance sync and source administration.

mod session;

use futures_util::stream::{self, BoxStream};
use tonic::{Request, Response, Status, Streaming};
use trimtab_proto::v1::sources_server::Sources;
use trimtab_proto::v1::{
    AllowSourceRequest, AllowSourceResponse, ListSourcesRequest, ListSourcesResponse,
    RemoveSourceRequest, RemoveSourceResponse, SyncRequest, SyncResponse,
};

use crate::api::Components;
use crate::api::grpc::sources::session::Session;
use crate::auth::client_connection::ClientConnection;

#[derive(Debug)]
pub(crate) struct SourcesService {
    components: Components,
}

impl SourcesService {
    pub(crate) fn new(components: Components) -> SourcesService {
        SourcesService { components }
    }
}

#[tonic::async_trait]
impl Sources for SourcesService {
    type SyncStream = BoxStream<'static, Result<SyncResponse, Status>>;

    async fn sync(
        &self,
        request: Request<Streaming<SyncRequest>>,
    ) -> Result<Response<Self::SyncStream>, Status> {
        let client = ClientConnection::from_extensions(request.extensions())?;
        let session = Session::new(self.components.clone(), client, request.into_inner());
        let responses = stream::try_unfold(session, |mut session| async move {
            let response = session.next_response().await?;
            Ok(response.map(|response| (response, session)))
        });
        Ok(Response::new(Box::pin(responses)))
    }

    async fn list_sources(
        &self,
        _: Request<ListSourcesRequest>,
    ) -> Result<Response<ListSourcesResponse>, Status> {
        self.components
            .monitor
            .list_sources()
            .await
            .map(Response::new)
    }

    async fn allow_source(
        &self,
        request: Request<AllowSourceRequest>,
    ) -> Result<Response<AllowSourceResponse>, Status> {
        let client =
            ClientConnection::from_extensions(request.extensions())?.authenticated_identity()?;
        let response = self
            .components
            .operations
            .allow_source(client, request.into_inner());
        let change = Some(response.await?);
        Ok(Response::new(AllowSourceResponse { change }))
    }

    async fn remove_source(
        &self,
        request: Request<RemoveSourceRequest>,
    ) -> Result<Response<RemoveSourceResponse>, Status> {
        let client =
            ClientConnection::from_extensions(request.extensions())?.authenticated_identity()?;
        let response = self
            .components
            .operations
            .remove_source(client, request.into_inner());
        let change = Some(response.await?);
        Ok(Response::new(RemoveSourceResponse { change }))
    }
}
