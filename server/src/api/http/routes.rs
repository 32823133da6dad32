//! The HTTP routes. Each also has a row in `admission/methods.rs`, and is in `openapi.toml`.

use std::sync::Arc;

use axum::Router;
use axum::extract::{FromRef, Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use axum::routing::{get, post};
use http::HeaderValue;
use http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use tonic::Status;
use trimtab_proto::STALE_HEADER;

use crate::admin::Admin;
use crate::admission::http_error::HttpError;
use crate::api::http::events::{self, Feeds};
use crate::api::http::metrics::{self, Metrics};
use crate::api::http::{
    changes, console, prometheus_targets, reads, rollouts, same_origin, server,
};
use crate::config::console::ConsoleSettings;
use crate::replica::context::Context;

/// Allows no inline script or style, no other host, and no HTML from strings.
const SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'self'; \
    frame-ancestors 'none'; require-trusted-types-for 'script'";

#[derive(Clone)]
struct ApiState {
    context: Context,
    admin: Admin,
    feeds: Arc<Feeds>,
}

/// The API and the console. Both the main port and the HTTP port serve them.
pub(crate) fn api(context: Context, admin: Admin, settings: ConsoleSettings) -> Router {
    let service = Router::new()
        .route("/", get(reads::service))
        .route("/acks", get(reads::acks))
        .route("/callers", get(reads::callers))
        .route("/history", get(reads::history))
        .route("/instances", get(reads::instances))
        .route("/load", get(reads::load))
        .route("/timeline", get(reads::timeline))
        .route("/canary", post(changes::canary))
        .route("/shift", post(changes::shift))
        .route("/switch", post(changes::switch))
        .route("/policy", post(changes::policy))
        .route("/rules", post(changes::rules))
        .route("/rollback", post(changes::rollback))
        .route("/teardown", post(changes::teardown))
        .route("/forget", post(changes::forget))
        .route("/instances/{instance}/drain", post(changes::drain))
        .route("/instances/{instance}/undrain", post(changes::undrain))
        .route("/instances/{instance}/capacity", post(changes::capacity))
        .route("/rollout", get(rollouts::get).post(rollouts::start))
        .route("/rollout/pause", post(rollouts::pause))
        .route("/rollout/resume", post(rollouts::resume))
        .route("/rollout/promote", post(rollouts::promote))
        .route("/rollout/abort", post(rollouts::abort));
    let openapi = async || {
        (
            [(CONTENT_TYPE, "application/json")],
            include_str!("openapi.json"),
        )
    };
    Router::new()
        .route("/", get(console::page))
        .route("/services/{service}", get(console::page))
        .route("/cluster", get(console::page))
        .route("/assets/{*file}", get(console::asset))
        .route("/openapi.json", get(openapi))
        .route(
            "/api/v1/session",
            get(reads::session).with_state((context.clone(), settings)),
        )
        .route("/api/v1/cluster", get(reads::cluster))
        .route("/api/v1/events", get(events::get))
        .route("/api/v1/prometheus", get(prometheus_targets::get))
        .route("/api/v1/rollouts", get(rollouts::list))
        .route("/api/v1/services", get(reads::services))
        .nest("/api/v1/services/{service}", service)
        .route_layer(from_fn_with_state(context.clone(), guard))
        .with_state(ApiState {
            feeds: Arc::new(Feeds::new(context.clone(), admin.clone())),
            context,
            admin,
        })
}

/// The HTTP routes of the main port.
pub(crate) fn main_port(api: Router) -> Router {
    let elsewhere = async || {
        let message = "only the port of `trimtab serve --http` has this path";
        HttpError::from(Status::not_found(message))
    };
    let paths = ["/livez", "/readyz", "/metrics"].into_iter();
    paths.fold(api, |routes, path| routes.route(path, get(elsewhere)))
}

/// All routes of the HTTP port but `/livez`. `hosts` are the names that browsers may use.
pub(crate) fn http_port(api: Router, metrics: Metrics, hosts: Vec<String>) -> Router {
    // Probes and scrapes use any name, and a refusal would cause a restart or hide an outage.
    api.route_layer(from_fn_with_state(Arc::<[String]>::from(hosts), check_host))
        .route(
            "/readyz",
            get(server::readiness).with_state(metrics.context.clone()),
        )
        .route("/metrics", get(metrics::get).with_state(metrics))
}

async fn check_host(
    State(hosts): State<Arc<[String]>>,
    request: Request,
    next: Next,
) -> Result<Response, HttpError> {
    same_origin::check_host(&request, &hosts).map_err(|reason| {
        Status::permission_denied(format!(
            "{reason}, or start the replica with --http-hosts NAME"
        ))
    })?;
    Ok(next.run(request).await)
}

/// Checks the origin of a request, and adds the headers that all responses have.
async fn guard(
    State(context): State<Context>,
    request: Request,
    next: Next,
) -> Result<Response, HttpError> {
    same_origin::check_origin(&request).map_err(Status::permission_denied)?;
    let possibly_stale = context.possibly_stale();
    let mut response = next.run(request).await;
    let headers = response.headers_mut();
    for (name, value) in [
        (CONTENT_SECURITY_POLICY, SECURITY_POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "same-origin"),
        (CACHE_CONTROL, "no-store"),
    ] {
        headers
            .entry(name)
            .or_insert(HeaderValue::from_static(value));
    }
    if possibly_stale {
        headers.insert(STALE_HEADER, HeaderValue::from_static("true"));
    }
    Ok(response)
}

impl FromRef<ApiState> for Context {
    fn from_ref(state: &ApiState) -> Context {
        state.context.clone()
    }
}

impl FromRef<ApiState> for Admin {
    fn from_ref(state: &ApiState) -> Admin {
        state.admin.clone()
    }
}

impl FromRef<ApiState> for Arc<Feeds> {
    fn from_ref(state: &ApiState) -> Arc<Feeds> {
        Arc::clone(&state.feeds)
    }
}
