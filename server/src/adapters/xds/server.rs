//! The xDS server, which opens and closes its port to steer clients toward healthy replicas.
//!
//! xDS clients treat every response as authoritative: if a service is missing, they delete it and
//! its requests fail. A replica therefore doesn't listen until it has caught up.
//!
//! xDS clients also stay connected for as long as possible, even to a leaderless replica whose
//! weights may be stale. Such a replica drops all connections and closes the port for 10 seconds to
//! force a failover. It then serves for 50 seconds, for clients that can't reach any other replica,
//! and repeats the cycle until it has a leader. If other replicas can serve but this one can't, the
//! port stays closed.

use std::future::ready;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use futures_util::{StreamExt, TryStreamExt};
use http::{Request, Response};
use tokio::net::{TcpListener, TcpSocket};
use tokio::runtime::Handle;
use tokio::time::{sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tower::service_fn;
use tracing::{info, warn};
use trimtab_load::dependencies::Source;
use trimtab_proto::xds::v1::ExportMetricsServiceRequest;
use trimtab_tls::Identity;

use super::codec;
use super::load_reports::LoadReports;
use super::report::Report;
use super::request_stats::reader;
use super::session::{Session, SharedState};
use crate::adapters::xds::request_stats::config::{GATEWAY, PART_OF_HEADER};
use crate::adapters::xds::snapshot_cache::SnapshotCache;
use crate::api::Components;
use crate::auth::client_connection::ClientConnection;
use crate::callers::Callers;
use crate::net::admission::limits::BACKLOG;
use crate::net::admission::quota::{Permit, Resource};
use crate::net::bind::bind;
use crate::net::listener::Acceptor;
use crate::net::port::Port;
use crate::raft::health::Health;
use crate::raft::serving::Serving;
use crate::tasks::propagate_panic;

/// Grace period for connections to finish after the port closes, before the server task is aborted.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Delay between bind attempts.
const BIND_RETRY_DELAY: Duration = Duration::from_millis(200);

/// How long a leaderless replica keeps the port closed. This covers gRPC's reconnect attempts at
/// about 1, 3, 5 and 9 seconds.
const LEADERLESS_CLOSED_PERIOD: Duration = Duration::from_secs(10);

/// How long a leaderless replica serves before closing the port again.
const LEADERLESS_OPEN_PERIOD: Duration = Duration::from_secs(50);

/// An xDS server that is bound but not yet listening.
#[derive(Debug)]
pub struct XdsServer {
    address: SocketAddr,
    socket: TcpSocket,
}

impl XdsServer {
    /// Binds the address without listening.
    pub fn bind(address: SocketAddr) -> io::Result<XdsServer> {
        let socket = bind(address)?;
        let address = socket.local_addr()?;
        Ok(XdsServer { address, socket })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub(crate) async fn run(self, acceptor: Acceptor, components: Components) {
        let address = self.address;
        let stop = components.cluster.stop.clone();
        let mut bound = Some(self);
        stop.run_until_cancelled(until_caught_up(&components)).await;

        while !stop.is_cancelled() {
            let opened = match bound.take() {
                Some(bound) => Ok(bound),
                None => XdsServer::bind(address),
            };
            match opened.and_then(|bound| bound.socket.listen(BACKLOG)) {
                Ok(listener) => {
                    info!(%address, "serving xDS");
                    serve_while_open(listener, acceptor.clone(), &components).await;
                }
                Err(error) => {
                    warn!(%address, %error, "failed to listen on the xDS port; retrying");
                    sleep(BIND_RETRY_DELAY).await;
                    continue;
                }
            }

            if components.cluster.is_isolated() && !stop.is_cancelled() {
                info!(%address, "no leader; closing the xDS port for {LEADERLESS_CLOSED_PERIOD:?} so that \
                     clients fail over to another replica");
                let has_leader = components
                    .cluster
                    .raft
                    .wait_for_health(|health| !health.is_isolated());
                stop.run_until_cancelled(timeout(LEADERLESS_CLOSED_PERIOD, has_leader))
                    .await;
            }

            stop.run_until_cancelled(until_serving(&components)).await;
        }
    }
}

/// Waits until this replica has caught up and any settling period after a restore has passed.
async fn until_caught_up(components: &Components) {
    if let Some(at) = components.cluster.settles_at {
        sleep_until(at).await;
    }

    let mut status = components.cluster.raft.status();
    if status.wait_for(|status| status.caught_up).await.is_err() {
        // Raft has stopped, so the replica is about to shut down.
        components.cluster.stop.cancelled().await;
    }
}

async fn until_serving(components: &Components) {
    let can_serve = |health: &Health| health.serving == Serving::Yes;
    components.cluster.raft.wait_for_health(can_serve).await;
}

async fn until_not_serving(components: &Components) {
    let cannot_serve = |health: &Health| health.serving != Serving::Yes;
    components.cluster.raft.wait_for_health(cannot_serve).await;
}

/// Waits until clients should fail over to another replica.
///
/// Completes when this replica loses its leader, or has served without one for
/// [`LEADERLESS_OPEN_PERIOD`]. Never completes in a single-replica cluster.
async fn until_failover_needed(components: &Components) {
    let handle = &components.cluster.raft;
    loop {
        if components.cluster.is_isolated() {
            let reconnected = handle.wait_for_health(|health| !health.is_isolated());
            // Ignore the result, since the leader is checked again below.
            let _ = timeout(LEADERLESS_OPEN_PERIOD, reconnected).await;
        } else {
            handle.wait_for_health(Health::is_isolated).await;
        }

        if components.cluster.is_isolated() && !components.cluster.peers.ids().is_empty() {
            return;
        }
    }
}

/// Serves until the port should close.
async fn serve_while_open(listener: TcpListener, acceptor: Acceptor, components: &Components) {
    let closing = CancellationToken::new();
    let snapshots = Arc::new(SnapshotCache::default());
    let service = Service {
        callers: Arc::clone(&components.callers),
        closing: closing.clone(),
        shared: SharedState {
            started: components.cluster.started,
            warmup_until: components.cluster.warmup_until,
            views: Arc::clone(&components.callers.views),
            callers: Arc::clone(&components.callers.connected),
            reports: Arc::clone(&components.callers.reports),
            snapshots: Arc::clone(&snapshots),
            failing: components.monitor.failing.subscribe(),
        },
    };

    let handler = service_fn(move |request: Request<axum::body::Body>| {
        let response = service.handle(request.map(Body::new));
        ready(Ok(response.unwrap_or_else(Status::into_http)))
    });
    let routes = Routes::from(Router::new().fallback_service(handler));

    let runtime = Handle::current();
    let server = acceptor.serve(listener, Port::Xds, routes, runtime, closing.clone());
    let mut server = tokio::spawn(server);

    tokio::select! {
        result = &mut server => {
            propagate_panic(result);
            return;
        }
        () = snapshots.hosts.run(components.instances.addresses) => {}
        () = until_failover_needed(components) => {}
        () = until_not_serving(components) => {}
        () = components.cluster.stop.cancelled() => {}
    }

    if !components.cluster.stop.is_cancelled() {
        components.callers.poller.on_xds_port_closing();
    }
    closing.cancel();
    if timeout(SHUTDOWN_TIMEOUT, &mut server).await.is_err() {
        server.abort();
    }
}

#[derive(Clone, Debug)]
struct Service {
    shared: SharedState,
    callers: Arc<Callers>,
    closing: CancellationToken,
}

impl Service {
    /// Returns a future that completes when the port closes or the client's connection starts
    /// shutting down.
    fn end_of_stream(&self, client: &ClientConnection) -> impl Future<Output = ()> + use<> {
        let closing = self.closing.clone();
        let client_shutdown = client.shutdown.clone();
        async move {
            tokio::select! {
                () = closing.cancelled() => {}
                () = client_shutdown.cancelled() => {}
            }
        }
    }

    /// Records the request statistics in an Envoy export.
    fn record_export(
        &self,
        client: &ClientConnection,
        part_of: &str,
        export: &ExportMetricsServiceRequest,
    ) {
        let shared = &self.shared;
        let now = shared.started.elapsed();
        let latest = |service: &_| shared.views.latest(service);
        let report = reader::read(now, export, &mut shared.reports.hang_limits.lock(), latest);

        let source = client.source_of_requests(part_of);
        let caller = client.caller_name(&source);
        if client.is_gateway() && part_of == GATEWAY {
            self.record_origins(now, caller, &report);
        } else {
            shared
                .reports
                .record_dependencies(now, caller, &source, &report.loads);
        }

        shared.reports.record_caller(now, caller, &report.loads);
        shared
            .reports
            .record_report(now, client.identity().map(Identity::as_str), report.loads);
        shared.callers.set_long_requests(now, report.in_flight);
    }

    /// Records service dependencies from a gateway's report. Each request is attributed to the
    /// release running on the host that sent it.
    fn record_origins(&self, now: Duration, caller: &str, report: &Report) {
        let mut origins = Vec::with_capacity(report.origins.len());
        for ((host, service), requests) in &report.origins {
            let release = self.callers.release_at(*host);
            let source = Source {
                is_verified: release.is_some(),
                release,
            };
            origins.push((source, service, *requests));
        }

        let dependencies = origins
            .iter()
            .map(|(source, service, requests)| (source, *service, *requests));
        self.shared
            .reports
            .add_dependencies(now, caller, dependencies);
    }

    fn handle(&self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let client = ClientConnection::from_extensions(request.extensions())?;
        let shared = self.shared.clone();
        let end = self.end_of_stream(&client);

        let (head, body) = request.into_parts();
        match head.uri.path().rsplit('/').next() {
            Some("StreamAggregatedResources") => {
                let permit = Permit::for_stream(&head.extensions, Resource::Subscriptions);
                let session = Session::new(
                    shared,
                    client,
                    permit,
                    codec::decode_discovery_requests(body),
                );
                Ok(codec::encode_responses(session.responses().take_until(end)))
            }
            Some("StreamLoadStats") => {
                let reports = LoadReports::new(shared, client, codec::decode_load_reports(body));
                Ok(codec::encode_responses(reports.take_until(end)))
            }
            Some("Export") => {
                let service = self.clone();
                let part_of = head
                    .headers
                    .get(PART_OF_HEADER)
                    .and_then(|value| value.to_str().ok())
                    .unwrap_or_default()
                    .to_owned();
                let done = codec::decode_metric_exports(body)
                    .take(1)
                    .map_ok(move |export| service.record_export(&client, &part_of, &export));
                Ok(codec::encode_responses(done.take_until(end)))
            }
            _ => Err(Status::unimplemented(
                "unknown method: this port only serves xDS",
            )),
        }
    }
}
