//! The storefront's HTTP handlers and its requests to other services.

use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::routing::get;
use axum::{Json, Router};
use futures_util::{TryFutureExt, TryStreamExt};
use opentelemetry_http::HeaderInjector;
use reqwest_middleware::{ClientBuilder, ClientWithMiddleware};
use reqwest_tracing::TracingMiddleware;
use serde::Serialize;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};
use tracing_opentelemetry::OpenTelemetrySpanExt as _;
use trimtab_client::{Balancer, Client, Deadline, Error, RequestError};
use trimtab_proto::demo::v1::inventory_client::InventoryClient;
use trimtab_proto::demo::v1::{GetUnitsRequest, WatchUnitsRequest};

/// Time budget shared by all of a handler's outgoing requests.
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
struct Dependencies {
    inventory: InventoryClient<Balancer>,
    http: ClientWithMiddleware,
}

#[derive(Serialize)]
struct Item {
    units: u64,
    cents: u64,
}

pub(crate) fn router(client: &Client) -> Result<Router, Error> {
    let inventory = InventoryClient::new(client.service("inventory").connect_lazy()?);
    let http = ClientBuilder::new(reqwest::Client::new())
        .with(TracingMiddleware::default())
        .with(client.http().build_middleware()?)
        .build();

    Ok(Router::new()
        .route("/items/{id}", get(item))
        .route("/items/{id}/units", get(watch_units))
        .with_state(Dependencies { inventory, http }))
}

#[tracing::instrument(skip(dependencies))]
async fn item(
    State(mut dependencies): State<Dependencies>,
    Path(item_id): Path<u64>,
) -> Result<Json<Item>, StatusCode> {
    let deadline = Deadline::after(TIMEOUT);

    let (units, cents) = tokio::try_join!(
        units(&mut dependencies.inventory, item_id, deadline).map_err(report_failure),
        cents(&dependencies.http, item_id, deadline).map_err(report_failure),
    )?;
    Ok(Json(Item { units, cents }))
}

#[tracing::instrument(skip_all, fields(otel.kind = "client"))]
async fn units(
    inventory: &mut InventoryClient<Balancer>,
    item_id: u64,
    deadline: Deadline,
) -> Result<u64, Status> {
    let mut request = traced(GetUnitsRequest { item_id });
    request.extensions_mut().insert(deadline);
    Ok(inventory.get_units(request).await?.into_inner().units)
}

async fn cents(
    http: &ClientWithMiddleware,
    item_id: u64,
    deadline: Deadline,
) -> Result<u64, RequestError> {
    let url = format!("http://prices.trimtab/items/{item_id}");
    let response = http.get(url).with_extension(deadline).send().await?;
    Ok(response.error_for_status()?.json().await?)
}

/// Relays a gRPC stream as one line per message. No deadline is set, since it would cut off the
/// stream.
#[tracing::instrument(skip(dependencies))]
async fn watch_units(
    State(mut dependencies): State<Dependencies>,
    Path(item_id): Path<u64>,
) -> Result<Body, StatusCode> {
    let request = traced(WatchUnitsRequest { item_id });
    let updates = dependencies
        .inventory
        .watch_units(request)
        .await
        .map_err(report_failure)?;
    let lines = updates
        .into_inner()
        .map_ok(|update| format!("{}\n", update.units));
    Ok(Body::from_stream(lines))
}

/// Creates a gRPC request that continues the current trace.
fn traced<T>(message: T) -> tonic::Request<T> {
    let context = tracing::Span::current().context();
    let mut headers = HeaderMap::new();
    opentelemetry::global::get_text_map_propagator(|propagator| {
        propagator.inject_context(&context, &mut HeaderInjector(&mut headers));
    });

    let mut request = tonic::Request::new(message);
    *request.metadata_mut() = MetadataMap::from_headers(headers);
    request
}

/// Logs a failed request to a dependency, and returns the status to respond with.
fn report_failure(error: impl Into<Status>) -> StatusCode {
    let status = error.into();
    tracing::warn!(error = status.message(), "request to a dependency failed");
    match status.code() {
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::BAD_GATEWAY,
    }
}
