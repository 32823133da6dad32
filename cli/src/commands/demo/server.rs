//! `trimtab demo server`: an instance of a release of the demo's service. It ends when its group is
//! torn down.

use std::convert::Infallible;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use clap::Args;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use tokio::net::TcpListener;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tonic::service::{AxumBody, AxumRouter, Routes};
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};
use trimtab_client::DRAIN_TIMEOUT;
use trimtab_proto::demo::v1::catalog_server::{Catalog, CatalogServer};
use trimtab_proto::demo::v1::{GetItemRequest, GetItemResponse};

use crate::args::{GlobalArgs, duration};
use crate::error::{CliError, ExitCode};
use crate::signals::stdin_lines;

/// The header with the release. Every answer has it, even an error.
pub(super) const RELEASE_HEADER: &str = "demo-release";
/// The header with the id of the instance.
const INSTANCE_HEADER: &str = "demo-instance";

#[derive(Debug, Args)]
pub(super) struct ServerArgs {
    /// The service
    service: String,

    /// The release it runs
    group: String,

    /// The id of the instance
    id: String,

    /// Where it listens
    #[arg(long, default_value = "127.0.0.1:0")]
    listen: SocketAddr,

    /// How long each call takes
    #[arg(long, default_value = "1ms", value_parser = duration)]
    latency: Duration,

    /// The part of the calls that fails, 0 to 1
    #[arg(long, default_value_t = 0.0)]
    error_rate: f64,
}

#[derive(Debug)]
struct Release {
    group: String,
    id: String,
    latency: Duration,
    error_rate: f64,
    calls: AtomicU64,
    headers: HeaderMap,
}

pub(super) async fn run(args: &ServerArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let mut stdin = stdin_lines();
    let listener = TcpListener::bind(args.listen).await?;
    let address = listener.local_addr()?;
    let release = Arc::new(Release::new(args)?);
    let stopping = CancellationToken::new();
    let client = global.client(&args.id)?;
    let server = tokio::spawn(
        Server::builder()
            .accept_http1(true)
            .add_routes(plain_http(&release))
            .add_service(CatalogServer::from_arc(release))
            .serve_with_incoming_shutdown(
                client.incoming(TcpIncoming::from(listener)),
                stopping.clone().cancelled_owned(),
            ),
    );
    let registration = client
        .register(&args.service, &args.group, address.to_string())
        .id(&args.id)
        .start()
        .await?;
    writeln!(
        io::stdout().lock(),
        "{} is registered at {address}",
        args.id
    )?;
    tokio::select! {
        () = registration.shutdown_requested() => {}
        _ = stdin.recv() => return Err(CliError::new(ExitCode::Failed, "stdin has ended")),
    }
    registration.drain(DRAIN_TIMEOUT).await?;
    stopping.cancel();
    let failed = |error: &dyn std::error::Error| CliError::new(ExitCode::Failed, error.to_string());
    let served = server.await.map_err(|error| failed(&error))?;
    served.map_err(|error| failed(&error))
}

/// Answers plain HTTP requests, which Envoy may forward.
fn plain_http(release: &Arc<Release>) -> Routes {
    let release = Arc::clone(release);
    let answer = tower::service_fn(move |_: http::Request<AxumBody>| {
        let release = Arc::clone(&release);
        async move {
            let (status, text) = match release.work().await {
                Ok(()) => (
                    StatusCode::OK,
                    format!("{} of {}\n", release.id, release.group),
                ),
                Err(reason) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{reason}\n")),
            };
            let mut response = http::Response::new(AxumBody::from(text));
            *response.status_mut() = status;
            response.headers_mut().extend(release.headers.clone());
            Ok::<_, Infallible>(response)
        }
    });
    Routes::from(AxumRouter::new().route_service("/", answer))
}

impl Release {
    fn new(args: &ServerArgs) -> Result<Self, CliError> {
        let mut headers = HeaderMap::new();
        for (name, text) in [(RELEASE_HEADER, &args.group), (INSTANCE_HEADER, &args.id)] {
            let value = HeaderValue::from_str(text).map_err(|error| {
                CliError::new(ExitCode::InvalidArgument, format!("{text:?}: {error}"))
            })?;
            headers.insert(HeaderName::from_static(name), value);
        }
        Ok(Self {
            group: args.group.clone(),
            id: args.id.clone(),
            latency: args.latency,
            error_rate: args.error_rate,
            calls: AtomicU64::new(0),
            headers,
        })
    }

    /// Waits for the duration of a call. Failures are spread evenly, so that a short run has the
    /// right share of them.
    async fn work(&self) -> Result<(), &'static str> {
        sleep(self.latency).await;
        let call = self.calls.fetch_add(1, Ordering::Relaxed);
        let failures = |calls: u64| (calls as f64 * self.error_rate) as u64;
        if failures(call + 1) > failures(call) {
            Err("this release is broken")
        } else {
            Ok(())
        }
    }
}

#[tonic::async_trait]
impl Catalog for Release {
    async fn get_item(
        &self,
        request: Request<GetItemRequest>,
    ) -> Result<Response<GetItemResponse>, Status> {
        let headers = MetadataMap::from_headers(self.headers.clone());
        if let Err(reason) = self.work().await {
            let mut status = Status::internal(reason);
            *status.metadata_mut() = headers;
            return Err(status);
        }
        let mut response = Response::new(GetItemResponse {
            title: format!("item {}", request.into_inner().item_id),
            group: self.group.clone(),
            instance_id: self.id.clone(),
        });
        *response.metadata_mut() = headers;
        Ok(response)
    }
}
