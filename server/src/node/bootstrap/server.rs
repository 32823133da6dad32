//! The temporary gRPC server that runs until this replica belongs to a cluster. It also detects
//! contact from members of another cluster.

use std::time::Duration;

use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};
use trimtab_proto::internal::v1::peer_server::{Peer, PeerServer};
use trimtab_proto::internal::v1::{
    ForwardKeepalivesRequest, ForwardKeepalivesResponse, HeartbeatRequest, HeartbeatResponse,
    IdentifyRequest, IdentifyResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    QueryRequest, QueryResponse, RaftRequest, RaftResponse,
};

use crate::api::grpc::health::HealthService;
use crate::net::listener::Acceptor;
use crate::net::port::Port;
use crate::raft::other_clusters::OtherMember;

/// How long to wait for in-flight requests before handing the listener to the main server.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct BootstrapServer {
    server: JoinHandle<()>,
    closing: CancellationToken,
    response: watch::Sender<IdentifyResponse>,
    /// What the replica is waiting for, as reported to clients in `UNAVAILABLE` errors.
    waiting_for: watch::Sender<String>,
    /// The sender of the most recent Raft message, if any.
    contact: watch::Receiver<Option<OtherMember>>,
}

impl BootstrapServer {
    /// Starts a server that handles health checks, responds to `Identify` with `response`, and
    /// returns `UNAVAILABLE` for everything else.
    pub(super) fn open(
        listener: TcpListener,
        acceptor: &Acceptor,
        response: IdentifyResponse,
    ) -> Self {
        let closing = CancellationToken::new();
        let (waiting_for, waiting_for_rx) = watch::channel(String::new());
        let (contact_tx, contact) = watch::channel(None);
        let response = watch::Sender::new(response);

        let peer = BootstrapPeer {
            response: response.subscribe(),
            waiting_for: waiting_for_rx.clone(),
            contact_tx,
        };
        let unavailable = move || {
            let status = bootstrapping_status(&waiting_for_rx);
            async move { status.into_http::<tonic::body::Body>() }
        };
        let routes = Routes::new(PeerServer::new(peer))
            .add_service(HealthService::Bootstrapping.into_server())
            .into_axum_router();

        let server = tokio::spawn(acceptor.clone().serve(
            listener,
            Port::Main,
            Routes::from(routes.fallback(unavailable)),
            Handle::current(),
            closing.clone(),
        ));
        Self {
            server,
            closing,
            response,
            waiting_for,
            contact,
        }
    }

    /// Waits up to `wait` for a Raft message from a cluster other than `own_cluster_id`, and
    /// returns the sender. A message received before this call also counts.
    pub(super) async fn wait_for_contact(
        &self,
        own_cluster_id: u64,
        wait: Duration,
    ) -> Option<OtherMember> {
        let mut contact = self.contact.clone();
        let is_other_cluster = |contact: &Option<OtherMember>| {
            contact
                .as_ref()
                .is_some_and(|member| member.cluster_id != own_cluster_id)
        };
        let result = timeout(wait, contact.wait_for(is_other_cluster)).await;
        let Ok(Ok(member)) = result else {
            // The wait timed out or the server stopped.
            return None;
        };
        member.clone()
    }

    /// Replaces the `Identify` response.
    pub(super) fn set_response(&self, response: IdentifyResponse) {
        self.response.send_replace(response);
    }

    /// Sets the status text returned to clients until the replica has a cluster. Returns whether it
    /// changed.
    pub(super) fn set_waiting_for(&self, waiting_for: &str) -> bool {
        self.waiting_for.send_if_modified(|current| {
            let has_changed = *current != waiting_for;
            waiting_for.clone_into(current);
            has_changed
        })
    }

    /// Stops the server, waiting up to [`CLOSE_TIMEOUT`] for in-flight requests.
    pub(super) async fn close(mut self) {
        self.closing.cancel();
        if timeout(CLOSE_TIMEOUT, &mut self.server).await.is_err() {
            self.server.abort();
        }
    }
}

impl Drop for BootstrapServer {
    fn drop(&mut self) {
        self.server.abort();
    }
}

struct BootstrapPeer {
    response: watch::Receiver<IdentifyResponse>,
    waiting_for: watch::Receiver<String>,
    contact_tx: watch::Sender<Option<OtherMember>>,
}

fn bootstrapping_status(waiting_for: &watch::Receiver<String>) -> Status {
    let waiting_for = waiting_for.borrow();
    Status::unavailable(format!(
        "this replica has not joined a cluster yet; waiting for {}",
        *waiting_for
    ))
}

#[tonic::async_trait]
impl Peer for BootstrapPeer {
    async fn identify(
        &self,
        _request: Request<IdentifyRequest>,
    ) -> Result<Response<IdentifyResponse>, Status> {
        Ok(Response::new(self.response.borrow().clone()))
    }

    async fn raft(
        &self,
        request: Request<Streaming<RaftRequest>>,
    ) -> Result<Response<RaftResponse>, Status> {
        if let Some(batch) = request.into_inner().message().await?
            && let Some(member) = OtherMember::from_request(&batch)
        {
            self.contact_tx.send_replace(Some(member));
        }
        Err(bootstrapping_status(&self.waiting_for))
    }

    async fn install_snapshot(
        &self,
        _: Request<Streaming<InstallSnapshotRequest>>,
    ) -> Result<Response<InstallSnapshotResponse>, Status> {
        Err(bootstrapping_status(&self.waiting_for))
    }

    async fn forward_keepalives(
        &self,
        _: Request<ForwardKeepalivesRequest>,
    ) -> Result<Response<ForwardKeepalivesResponse>, Status> {
        Err(bootstrapping_status(&self.waiting_for))
    }

    async fn heartbeat(
        &self,
        _: Request<HeartbeatRequest>,
    ) -> Result<Response<HeartbeatResponse>, Status> {
        Err(bootstrapping_status(&self.waiting_for))
    }

    async fn query(&self, _: Request<QueryRequest>) -> Result<Response<QueryResponse>, Status> {
        Err(bootstrapping_status(&self.waiting_for))
    }
}
