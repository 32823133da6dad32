//! `trimtab.v1.Discovery`: resolving, watching and listing services.
//!
//! This service is handwritten because tonic's generated server would copy each view for every
//! reader.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::{Extensions, Request, Response};
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::server::NamedService;
use trimtab_proto::SERVICES_PER_PAGE_MAX;
use trimtab_proto::v1::discovery_server::SERVICE_NAME;
use trimtab_proto::v1::{
    ListServicesRequest, ListServicesResponse, ResolveRequest, ResolveResponse, ServiceSummary,
    Unchanged, resolve_response,
};
use trimtab_registry::instance::Status as InstanceStatus;
use trimtab_registry::name::ServiceName;

use crate::api::Components;
use crate::api::grpc::encoded_messages::{read_request, response, unary_response};
use crate::api::grpc::watch_body::Session;
use crate::auth::client_connection::ClientConnection;
use crate::convert;
use crate::errors::from_invalid;
use crate::net::admission::limits::READ_REQUEST_BYTES_MAX;
use crate::net::admission::quota::{Permit, Resource};

/// How long a new watch stream waits for this replica to catch up. Must be well under the 2 seconds
/// that callers wait for the stream to open.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);

/// The field number of `ResolveResponse.possibly_stale`.
const STALE_FIELD_NUMBER: u8 = 3;

/// The Protobuf encoding of `possibly_stale = true`: the tag (field number and varint wire type 0),
/// followed by the value.
const STALE_FIELD: [u8; 2] = [STALE_FIELD_NUMBER << 3, 1];

#[derive(Clone, Debug)]
pub struct DiscoveryService {
    components: Components,
}

impl DiscoveryService {
    pub(crate) fn new(components: Components) -> DiscoveryService {
        DiscoveryService { components }
    }

    async fn resolve(self, body: Body) -> Result<Bytes, Status> {
        let request: ResolveRequest = read_request(body, READ_REQUEST_BYTES_MAX).await?;
        let service = ServiceName::parse_ignoring_case(&request.service).map_err(from_invalid)?;
        self.components.cluster.require_caught_up()?;
        self.components.cluster.require_settled()?;

        if request.linearizable {
            self.components.cluster.raft.read_barrier().await?;
        }

        let possibly_stale = self.components.cluster.possibly_stale();
        let views = &self.components.callers.views;
        let initial = views.latest(&service);
        let needs_view = request.known_revision != initial.revision();
        let permit = match initial.present() {
            Some(present) if needs_view => present.wait_for_lookups().await,
            _ => None,
        };

        // Reread the view, which may have changed while waiting for the permit.
        let published = if permit.is_some() {
            &views.latest(&service)
        } else {
            &initial
        };
        let Some(present) = published.present() else {
            return Err(self.components.cluster.unknown_service(&service));
        };

        let revision = published.revision();
        if request.known_revision == revision && revision > 0 {
            let unchanged = Unchanged {
                service: request.service,
                revision,
            };
            return Ok(convert::frame(&ResolveResponse {
                result: Some(resolve_response::Result::Unchanged(unchanged)),
                possibly_stale,
            }));
        }

        let frame = &present.encoded().frame;
        Ok(if possibly_stale {
            convert::append_to_frame(frame, &STALE_FIELD)
        } else {
            frame.clone()
        })
    }

    async fn watch(self, extensions: Extensions, body: Body) -> Result<Response<Body>, Status> {
        let client = ClientConnection::from_extensions(&extensions)?;
        let permit = Permit::for_stream(&extensions, Resource::Subscriptions);
        self.components.cluster.require_caught_up()?;
        self.components.cluster.require_settled()?;

        let is_current = self.try_catch_up().await;
        let session = Session::new(self.components, client, body, permit, is_current);
        Ok(response(session))
    }

    /// Waits briefly for this replica to apply all committed changes, and returns whether it did.
    async fn try_catch_up(&self) -> bool {
        if self.components.cluster.possibly_stale() {
            return false;
        }

        let caught_up = timeout(
            CATCH_UP_TIMEOUT,
            self.components.cluster.raft.read_barrier(),
        )
        .await;
        matches!(caught_up, Ok(Ok(_)))
    }

    async fn list_services(self, body: Body) -> Result<Bytes, Status> {
        let request: ListServicesRequest = read_request(body, READ_REQUEST_BYTES_MAX).await?;
        self.components.cluster.require_caught_up()?;

        let limit = match request.limit {
            0 => SERVICES_PER_PAGE_MAX,
            limit => limit.min(SERVICES_PER_PAGE_MAX),
        } as usize;

        let possibly_stale = self.components.cluster.possibly_stale();
        let page = self.components.cluster.raft.read(move |registry| {
            let mut rest = registry.services_after(&request.after);
            convert::frame(&ListServicesResponse {
                services: rest.by_ref().take(limit).map(summary).collect(),
                more: rest.next().is_some(),
                possibly_stale,
            })
        });
        Ok(page.await?)
    }

    async fn handle(self, request: Request<Body>) -> Response<Body> {
        let (head, body) = request.into_parts();
        let method = head.uri.path().rsplit('/').next();
        let result = match method {
            Some("Resolve") => self.resolve(body).await,
            Some("Watch") => {
                let watching = self.watch(head.extensions, body).await;
                return watching.unwrap_or_else(Status::into_http);
            }
            Some("ListServices") => self.list_services(body).await,
            _ => Err(Status::unimplemented(format!(
                "unknown method {}",
                head.uri.path()
            ))),
        };
        match result {
            Ok(frame) => unary_response(frame),
            Err(status) => status.into_http(),
        }
    }
}

impl NamedService for DiscoveryService {
    const NAME: &'static str = SERVICE_NAME;
}

impl Service<Request<Body>> for DiscoveryService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let future = self.clone().handle(request);
        Box::pin(async move { Ok(future.await) })
    }
}

fn summary(service: &trimtab_registry::service::Service) -> ServiceSummary {
    let ready = service
        .instances()
        .filter(|instance| instance.status() == InstanceStatus::Ready);
    ServiceSummary {
        service: service.name().to_string(),
        revision: service.revision().0,
        groups: service.groups().len() as u32,
        ready: ready.count() as u32,
        instances: service.instances().len() as u32,
    }
}
