//! Serves gRPC on the connections of one port.
//!
//! A connection can end without a failed request: its client opens another one for new requests,
//! and those in progress are answered.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;

use axum::serve::Listener;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tower::Service as _;
use trimtab_tls::accept::ServerStream;

use crate::admission::gate;
use crate::admission::identity_limits::IdentityLimits;
use crate::admission::request_body::{LimitedBody, WAITING_BYTES};
use crate::admission::unary_request;
use crate::auth::access::{is_long_read, unary_bytes_max};
use crate::auth::client_connection::ClientConnection;
use crate::net::connection::{Connection, KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT};
use crate::net::connection_limit::{ConnectionLimit, Port};

/// Maximum number of streams on a connection. A proxy may multiplex many callers.
const STREAMS_PER_CONNECTION_MAX: u32 = 4_096;

/// Maximum number of xDS streams on a connection. A client needs one, or one for each type of
/// resources.
const XDS_STREAMS_PER_CONNECTION_MAX: u32 = 100;

/// Maximum size of small messages that wait to be sent on a stream, in bytes. A large one is added
/// as a whole.
const SEND_BUFFER_BYTES: usize = 64 << 10;

/// Begins the paths of the requests between replicas.
const PEER_PATH: &str = "/trimtab.internal.v1.Peer/";

/// Answers the requests of one connection.
struct Handler {
    client: Arc<ClientConnection>,
    routes: Routes,
    connection_limit: ConnectionLimit,
    main_runtime: Handle,
}

/// Spawns a task for each stream of a connection.
#[derive(Clone)]
struct Executor(Option<Arc<IdentityLimits>>);

/// Accepts connections until `closing`. Returns when all of them have ended. Connections of other
/// replicas are served on `raft_runtime`, all others on the current runtime. Without TLS, no client
/// is known as a replica.
pub(crate) async fn serve(
    listener: TcpListener,
    port: Port,
    connection_limit: ConnectionLimit,
    routes: Routes,
    raft_runtime: Handle,
    closing: CancellationToken,
) {
    let mut listener = connection_limit.limit(listener, port);
    let routes = routes.prepare();
    // The connections also end when this future is dropped.
    let ending = closing.child_token();
    let _end = ending.clone().drop_guard();
    let connections = TaskTracker::new();
    let main_runtime = Handle::current();
    while let Some((connection, _)) = closing.run_until_cancelled(listener.accept()).await {
        let client = connection.client();
        let runtime = if client.is_replica() {
            &raft_runtime
        } else {
            &main_runtime
        };
        let handler = Handler {
            client,
            routes: routes.clone(),
            connection_limit: connection_limit.clone(),
            main_runtime: main_runtime.clone(),
        };
        let serving = serve_connection(connection, port, handler, ending.clone());
        connections.spawn_on(serving, runtime);
    }
    drop(listener);
    connections.close();
    connections.wait().await;
}

async fn serve_connection(
    mut connection: Connection<ServerStream>,
    port: Port,
    handler: Handler,
    ending: CancellationToken,
) {
    let client = Arc::clone(&handler.client);
    if !client.is_replica() {
        connection.count_requests();
    } else if let Err(error) = connection.move_to_current_runtime() {
        tracing::warn!(%error, "cannot serve the connection of a replica");
        return;
    }
    let mut http2 = http2::Builder::new(Executor(client.limits.clone()));
    http2
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .max_concurrent_streams(match port {
            Port::Xds => XDS_STREAMS_PER_CONNECTION_MAX,
            Port::Main | Port::Metrics => STREAMS_PER_CONNECTION_MAX,
        });
    let handler = Arc::new(handler);
    let service = service_fn(move |request| Arc::clone(&handler).answer(request));
    let mut served = pin!(http2.serve_connection(TokioIo::new(connection), service));
    tokio::select! {
        ended = served.as_mut() => return log_error(ended),
        () = client.leaving.cancelled() => {}
        () = ending.cancelled() => {}
    }
    served.as_mut().graceful_shutdown();
    log_error(served.await);
}

impl Handler {
    async fn answer(
        self: Arc<Self>,
        mut request: Request<Incoming>,
    ) -> Result<Response<Body>, Infallible> {
        request.extensions_mut().insert(Arc::clone(&self.client));
        if self.client.is_replica() {
            return self.answer_replica(request).await;
        }
        let answered = self.answer_client(request).await;
        let response = answered.unwrap_or_else(Status::into_http);
        let memory_limit = self.connection_limit.memory();
        Ok(memory_limit.limit(&self.client.memory, response))
    }

    /// Without limits, because Raft messages are larger than those of clients.
    async fn answer_replica(
        &self,
        request: Request<Incoming>,
    ) -> Result<Response<Body>, Infallible> {
        let (head, body) = request.into_parts();
        if let Err(status) = gate::check(&head, &self.client) {
            return Ok(status.into_http());
        }
        let peer_request = head.uri.path().strip_prefix(PEER_PATH);
        let (is_raft, is_unary) = (peer_request == Some("Raft"), peer_request.is_some());
        let response = self.routes.clone().call(Request::from_parts(head, body));
        if is_raft {
            response.await
        } else {
            // Raft messages must not wait for other requests of replicas, which may take long.
            answer_on(&self.main_runtime, response, is_unary).await
        }
    }

    async fn answer_client(&self, request: Request<Incoming>) -> Result<Response<Body>, Status> {
        let memory = &self.client.memory;
        let (head, body) = request.into_parts();
        let body = LimitedBody::new(body, memory);
        gate::check(&head, &self.client)?;
        let mut held = memory.hold(WAITING_BYTES);
        let body = match unary_bytes_max(head.uri.path()) {
            None => Body::new(body),
            Some(bytes_max) => {
                let message = unary_request::read(body, bytes_max).await?;
                held.set(WAITING_BYTES + message.len());
                Body::new(Full::new(message))
            }
        };
        let _turn = if is_long_read(head.uri.path()) {
            self.connection_limit.reads().wait(&self.client).await
        } else {
            None
        };
        let request = Request::from_parts(head, body);
        let Ok(response) = self.routes.clone().call(request).await;
        Ok(response)
    }
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, stream: F) {
        match self.0.clone() {
            None => tokio::spawn(stream),
            Some(limits) => {
                // Otherwise the task would have room for the stream three times.
                let stream = Box::pin(stream);
                tokio::spawn(async move { limits.run(stream).await })
            }
        };
    }
}

/// Runs a request on another runtime. A unary response is also encoded there.
async fn answer_on(
    runtime: &Handle,
    response: impl Future<Output = Result<Response<Body>, Infallible>> + Send + 'static,
    is_unary: bool,
) -> Result<Response<Body>, Infallible> {
    let answered = runtime.spawn(async move {
        let (head, body) = response.await?.into_parts();
        let body = if is_unary {
            match body.collect().await {
                Ok(encoded) => Body::new(encoded),
                Err(status) => return Ok(status.into_http()),
            }
        } else {
            body
        };
        Ok(Response::from_parts(head, body))
    });
    let answered = AbortOnDropHandle::new(answered).await;
    answered.unwrap_or_else(|error| Ok(Status::internal(error.to_string()).into_http()))
}

fn log_error(ended: hyper::Result<()>) {
    if let Err(error) = ended {
        tracing::debug!(%error, "a connection has failed");
    }
}
