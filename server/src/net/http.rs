//! Serves HTTP/2 or HTTP/1.1 on a connection, passing requests through the admission layers.

use std::pin::pin;
use std::sync::Arc;

use futures_util::future::Either;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tower::ServiceExt as _;
use tracing::{Instrument as _, debug, warn};
use trimtab_tls::accept::ServerStream;

use crate::net::admission::connection::Connection;
use crate::net::admission::limits::{
    HEAD_BYTES_MAX, IDLE_TIMEOUT, PING_INTERVAL, RECEIVE_WINDOW_BYTES, SEND_BUFFER_BYTES,
    STREAMS_MAX, UNRESPONSIVE_TIMEOUT, XDS_STREAMS_MAX,
};
use crate::net::admission::quota::Quota;
use crate::net::admission::respond::Protocols;
use crate::net::admission::stack::stack;
use crate::net::port::Port;
use crate::net::raft_runtime;
use crate::net::socket::Socket;

/// The HTTP server for one port.
pub(super) struct Http {
    pub(super) port: Port,
    pub(super) routes: Routes,
    pub(super) main_runtime: Handle,
    /// Canceled when the port closes.
    pub(super) draining: CancellationToken,
}

enum Version {
    Http1,
    Http2 { streams_max: u32 },
}

/// Spawns a task for each HTTP/2 stream, subject to the client's quota.
#[derive(Clone)]
struct Executor(Option<Arc<Quota>>);

impl Http {
    /// Serves the connection until it closes.
    pub(super) async fn serve(&self, mut socket: Box<ServerStream>, connection: &Arc<Connection>) {
        let mut routes = self.routes.clone();
        if connection.client.is_replica() {
            if let Err(error) = raft_runtime::adopt(&mut socket) {
                warn!(%error, "failed to move peer connection to the Raft runtime");
                return;
            }
            routes = raft_runtime::offload_non_raft(routes, self.main_runtime.clone());
        }

        let socket = TokioIo::new(Socket::new(socket, connection.admission.rejections.clone()));
        let (protocols, version) = match self.port {
            Port::Main => (
                Protocols::Both,
                Version::Http2 {
                    streams_max: STREAMS_MAX,
                },
            ),
            Port::Xds => (
                Protocols::Grpc,
                Version::Http2 {
                    streams_max: XDS_STREAMS_MAX,
                },
            ),
            Port::Http => (Protocols::Http, Version::Http1),
            Port::Eureka { .. } => (Protocols::Eureka, Version::Http1),
        };
        let stack = stack(Arc::clone(connection), protocols, routes);
        let service = service_fn(move |request| stack.clone().oneshot(request));

        let serving = match version {
            Version::Http2 { streams_max } => Either::Left(
                http2::Builder::new(Executor(connection.quota.clone()))
                    .timer(TokioTimer::new())
                    .keep_alive_interval(PING_INTERVAL)
                    .keep_alive_timeout(UNRESPONSIVE_TIMEOUT)
                    .initial_connection_window_size(RECEIVE_WINDOW_BYTES)
                    .max_send_buf_size(SEND_BUFFER_BYTES)
                    .max_concurrent_streams(streams_max)
                    .serve_connection(socket, service),
            ),
            Version::Http1 => Either::Right(
                http1::Builder::new()
                    .timer(TokioTimer::new())
                    // The Eureka client only recognizes title-case header names.
                    .title_case_headers(matches!(self.port, Port::Eureka { .. }))
                    .header_read_timeout(IDLE_TIMEOUT)
                    .max_buf_size(HEAD_BYTES_MAX)
                    // Without vectored writes, hyper copies response bodies into a per-connection
                    // buffer that never shrinks. That wastes memory, since a Eureka response can be
                    // hundreds of kilobytes.
                    .writev(true)
                    .serve_connection(socket, service),
            ),
        };

        let mut serving = pin!(serving);
        tokio::select! {
            result = serving.as_mut() => return log_error(result),
            () = connection.client.shutdown.cancelled() => {}
            () = self.draining.cancelled() => {}
        }

        // Let in-flight requests complete. The client will open another connection for new
        // requests.
        match serving.as_mut().as_pin_mut() {
            Either::Left(http2) => http2.graceful_shutdown(),
            Either::Right(http1) => http1.graceful_shutdown(),
        }
        log_error(serving.await);
    }
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, stream: F) {
        let stream = stream.in_current_span();
        match self.0.clone() {
            None => tokio::spawn(stream),
            Some(quota) => {
                // Box the future, or the task would reserve space for three copies of it.
                let stream = Box::pin(stream);
                tokio::spawn(async move { quota.run_task(stream).await })
            }
        };
    }
}

fn log_error(result: hyper::Result<()>) {
    if let Err(error) = result {
        debug!(%error, "connection failed");
    }
}
