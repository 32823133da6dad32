//! The HTTP port's server. Health probes work from startup. The other endpoints become available
//! once the replica has joined a cluster.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::response::Response;
use axum::routing::get;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tonic::service::Routes;
use tower::ServiceExt as _;
use tracing::info;

use crate::api::Components;
use crate::net::admission::http_error::HttpError;
use crate::net::bind;
use crate::net::listener::Acceptor;
use crate::net::port::Port;
use crate::tasks::propagate_panic;

/// How long shutdown waits for in-flight requests.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// A running HTTP server. Dropping it closes the port.
#[derive(Debug)]
pub(crate) struct HttpServer {
    address: SocketAddr,
    routes: Arc<OnceLock<Router>>,
    stop: CancellationToken,
    task: AbortOnDropHandle<()>,
}

impl HttpServer {
    pub(crate) fn start(
        address: SocketAddr,
        acceptor: Acceptor,
        stop: CancellationToken,
    ) -> io::Result<HttpServer> {
        let listener = bind::listen(address)?;
        let address = listener.local_addr()?;
        info!(%address, "serving HTTP");

        let routes = Arc::default();
        let router = Router::new()
            .route("/livez", get(async || "ok\n"))
            .fallback(forward)
            .with_state(Arc::clone(&routes));
        let served = acceptor.serve(
            listener,
            Port::Http,
            Routes::from(router),
            Handle::current(),
            stop.clone(),
        );

        Ok(HttpServer {
            address,
            routes,
            stop,
            task: AbortOnDropHandle::new(tokio::spawn(served)),
        })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Installs the remaining routes and serves until the replica shuts down.
    pub(crate) async fn serve(mut self, routes: Router) {
        self.routes.get_or_init(|| routes);
        if let Some(result) = self.stop.run_until_cancelled(&mut self.task).await {
            propagate_panic(result);
        } else {
            let _ = timeout(SHUTDOWN_TIMEOUT, self.task).await;
        }
    }
}

async fn forward(
    State(routes): State<Arc<OnceLock<Router>>>,
    request: Request,
) -> Result<Response, HttpError> {
    let routes = routes.get().ok_or_else(|| {
        Status::unavailable("replica has not joined a cluster yet; check its logs for the cause")
    })?;
    let Ok(response) = routes.clone().oneshot(request).await;
    Ok(response)
}

/// Serves `/readyz`. Readiness doesn't require a quorum, because reads work without one.
pub(super) async fn readiness(
    State(components): State<Components>,
) -> Result<&'static str, HttpError> {
    components.cluster.require_ready()?;
    Ok("ok\n")
}
