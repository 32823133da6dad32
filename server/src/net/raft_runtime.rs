//! Serves Raft messages on a dedicated runtime, so that other requests can't delay them.

use std::convert::Infallible;
use std::io;

use axum::Router;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio_util::either::Either;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tower::{Service as _, service_fn};
use tracing::Instrument as _;
use trimtab_tls::accept::ServerStream;

/// Path prefix for RPCs between replicas.
const PEER_PATH: &str = "/trimtab.internal.v1.Peer/";

/// Re-registers a socket with the current runtime, so that its I/O events no longer depend on the
/// runtime that accepted it.
pub(super) fn adopt(socket: &mut ServerStream) -> io::Result<()> {
    let socket = match socket {
        Either::Left(tls) => tls.get_mut().0.get_mut(),
        Either::Right(socket) => socket,
    };
    let copy = SockRef::from(&*socket).try_clone()?;
    *socket = TcpStream::from_std(copy.into())?;
    Ok(())
}

/// Wraps `routes` so that only Raft messages are handled on the current runtime. Other requests may
/// be slow, so they're moved to `runtime`.
pub(super) fn offload_non_raft(routes: Routes, runtime: Handle) -> Routes {
    let respond = service_fn(move |request: Request<axum::body::Body>| {
        let peer_method = request.uri().path().strip_prefix(PEER_PATH);
        let is_raft = peer_method == Some("Raft");
        let is_unary = peer_method.is_some();

        let response = routes.clone().call(request);
        let runtime = runtime.clone();
        async move {
            if is_raft {
                response.await
            } else {
                respond_on(&runtime, response, is_unary).await
            }
        }
    });
    Routes::from(Router::new().fallback_service(respond))
}

/// Handles a request on `runtime`. Unary responses are also encoded there.
async fn respond_on(
    runtime: &Handle,
    response: impl Future<Output = Result<Response<Body>, Infallible>> + Send + 'static,
    is_unary: bool,
) -> Result<Response<Body>, Infallible> {
    let respond = async move {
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
    };

    let result = AbortOnDropHandle::new(runtime.spawn(respond.in_current_span())).await;
    result.unwrap_or_else(|error| Ok(Status::internal(error.to_string()).into_http()))
}
