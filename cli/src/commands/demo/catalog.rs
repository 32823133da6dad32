//! The demo service's gRPC and HTTP handlers.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use clap::Args;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use tokio::sync::{Mutex, watch};
use tokio::time::sleep;
use tonic::metadata::MetadataMap;
use tonic::service::{AxumBody, AxumRouter, Routes};
use tonic::{Code, Request, Response, Status};
use trimtab_client::Balancer;
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_proto::demo::v1::catalog_server::{Catalog, CatalogServer};
use trimtab_proto::demo::v1::{GetItemRequest, GetItemResponse};

use super::faults::{Fault, Faults};
use crate::args::duration;
use crate::error::{CliError, ErrorReason};

/// Header identifying the release. Set on every response, including errors.
pub(super) const RELEASE_HEADER: &str = "demo-release";
/// Header identifying the instance.
const INSTANCE_HEADER: &str = "demo-instance";

/// Flags that control how an instance handles requests.
#[derive(Debug, Clone, Copy, Args)]
pub(super) struct HandlerOptions {
    /// Simulated processing time per request
    #[arg(long, default_value = "1ms", value_parser = duration)]
    latency: Duration,

    /// Handle one request at a time per instance, so that requests queue up
    #[arg(long, hide = true)]
    serial: bool,

    /// Inject faults at random instead of spacing them evenly
    #[arg(long, hide = true)]
    random: bool,
}

#[derive(Debug)]
pub(super) struct Instance {
    group: String,
    id: String,
    options: HandlerOptions,
    faults: watch::Receiver<Faults>,
    request_count: AtomicU64,
    /// Held during the simulated latency to serialize requests when `--serial` is set.
    serial_lock: Mutex<()>,
    headers: HeaderMap,
    /// Service to call on every request, as set by `--calls`.
    dependency: Option<CatalogClient<Balancer>>,
}

/// What a successful response contains.
#[derive(Debug, Clone, Copy)]
enum Content {
    Complete,
    MissingTitle,
}

impl Instance {
    pub(super) fn new(
        group: &str,
        id: &str,
        options: HandlerOptions,
        faults: watch::Receiver<Faults>,
        dependency: Option<CatalogClient<Balancer>>,
    ) -> Result<Self, CliError> {
        let mut headers = HeaderMap::new();
        for (name, text) in [(RELEASE_HEADER, group), (INSTANCE_HEADER, id)] {
            let value = HeaderValue::from_str(text).map_err(|error| {
                CliError::new(ErrorReason::InvalidArgument, format!("{text:?}: {error}"))
            })?;
            headers.insert(HeaderName::from_static(name), value);
        }
        Ok(Self {
            group: group.to_owned(),
            id: id.to_owned(),
            options,
            faults,
            request_count: AtomicU64::new(0),
            serial_lock: Mutex::new(()),
            headers,
            dependency,
        })
    }

    /// Serves `GetItem`, and `/` for the plain HTTP requests that Envoy may forward.
    pub(super) fn into_routes(self) -> Routes {
        let instance = Arc::new(self);
        let grpc = CatalogServer::from_arc(Arc::clone(&instance));
        let headers = instance.headers.clone();
        let fallback = tower::service_fn(move |request: http::Request<AxumBody>| {
            let mut response = not_found(&request);
            response.headers_mut().extend(headers.clone());
            std::future::ready(Ok::<_, Infallible>(response))
        });
        let root = tower::service_fn(move |_: http::Request<AxumBody>| {
            let instance = Arc::clone(&instance);
            async move { Ok::<_, Infallible>(instance.get_root().await) }
        });

        let router = AxumRouter::new().route_service("/", root);
        Routes::from(router.fallback_service(fallback)).add_service(grpc)
    }

    async fn get_root(&self) -> http::Response<AxumBody> {
        let (status, text) = match self.simulate_request().await {
            Ok(_) => (StatusCode::OK, format!("{} of {}", self.id, self.group)),
            Err(error) if error.code() == Code::NotFound => {
                (StatusCode::NOT_FOUND, error.message().into())
            }
            Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.message().into()),
        };
        let mut response = http::Response::new(AxumBody::from(format!("{text}\n")));
        *response.status_mut() = status;
        response.headers_mut().extend(self.headers.clone());
        response
    }

    /// Simulates a request by sleeping, calling the dependency and injecting any fault.
    async fn simulate_request(&self) -> Result<Content, Status> {
        let faults = *self.faults.borrow();
        let serial_lock = if self.options.serial {
            Some(self.serial_lock.lock().await)
        } else {
            None
        };
        sleep(faults.scale_latency(self.options.latency)).await;
        drop(serial_lock);

        if let Some(mut dependency) = self.dependency.clone() {
            let response = dependency.get_item(GetItemRequest::default()).await;
            response.map_err(|_| Status::internal("dependency request failed"))?;
        }

        let number = if self.options.random {
            rand::random()
        } else {
            self.request_count.fetch_add(1, Ordering::Relaxed)
        };
        match faults.for_request(number) {
            None => Ok(Content::Complete),
            Some(Fault::NoTitle) => Ok(Content::MissingTitle),
            Some(Fault::Fail) => Err(Status::internal("this release is broken")),
            Some(Fault::NotFound) => Err(Status::not_found("no such item")),
            Some(Fault::Hang) => std::future::pending().await,
        }
    }
}

/// Builds the response for an unknown path or method.
fn not_found(request: &http::Request<AxumBody>) -> http::Response<AxumBody> {
    let content_type = request.headers().get(http::header::CONTENT_TYPE);
    if content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc")) {
        return Status::unimplemented("no such method").into_http();
    }
    let mut response = http::Response::new(AxumBody::empty());
    *response.status_mut() = StatusCode::NOT_FOUND;
    response
}

#[tonic::async_trait]
impl Catalog for Instance {
    async fn get_item(
        &self,
        request: Request<GetItemRequest>,
    ) -> Result<Response<GetItemResponse>, Status> {
        let headers = MetadataMap::from_headers(self.headers.clone());
        let title = match self.simulate_request().await {
            Ok(Content::Complete) => format!("item {}", request.into_inner().item_id),
            Ok(Content::MissingTitle) => String::new(),
            Err(mut status) => {
                *status.metadata_mut() = headers;
                return Err(status);
            }
        };

        let mut response = Response::new(GetItemResponse {
            title,
            group: self.group.clone(),
            instance_id: self.id.clone(),
        });
        *response.metadata_mut() = headers;
        Ok(response)
    }
}
