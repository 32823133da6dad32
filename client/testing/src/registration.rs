//! Fake implementation of `trimtab.v1.Registration`.

use std::sync::Arc;

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use trimtab_proto::v1 as wire;
use wire::registration_server::Registration;

use crate::discovery::ResponseStream;
use crate::state::Shared;

/// Maximum number of queued responses per stream.
const SEND_BUFFER_SIZE: usize = 16;

/// Handles registrations and keepalives.
#[derive(Debug)]
pub(crate) struct FakeRegistrations(pub(crate) Arc<Shared>);

#[tonic::async_trait]
impl Registration for FakeRegistrations {
    async fn register(
        &self,
        request: Request<wire::RegisterRequest>,
    ) -> Result<Response<wire::RegisterResponse>, Status> {
        let request = request.into_inner();
        let result = self.0.update(|state| state.register(request));
        result.map(Response::new)
    }

    type KeepaliveStream = ResponseStream<wire::KeepaliveResponse>;

    async fn keepalive(
        &self,
        request: Request<Streaming<wire::KeepaliveRequest>>,
    ) -> Result<Response<Self::KeepaliveStream>, Status> {
        let mut requests = request.into_inner();
        let (sender, receiver) = mpsc::channel(SEND_BUFFER_SIZE);
        let shared = Arc::clone(&self.0);
        tokio::spawn(async move {
            while let Ok(Some(request)) = requests.message().await {
                let response = shared.update(|state| state.renew(request));
                if sender.send(Ok(response)).await.is_err() {
                    break;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn set_status(
        &self,
        request: Request<wire::SetStatusRequest>,
    ) -> Result<Response<wire::SetStatusResponse>, Status> {
        let request = request.into_inner();
        let result = self.0.update(|state| state.set_status(&request));
        result.map(Response::new)
    }

    async fn deregister(
        &self,
        request: Request<wire::DeregisterRequest>,
    ) -> Result<Response<wire::DeregisterResponse>, Status> {
        let request = request.into_inner();
        let revision = self.0.update(|state| state.deregister(&request));
        Ok(Response::new(wire::DeregisterResponse { revision }))
    }
}
