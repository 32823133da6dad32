//! Builds the routers for the main and HTTP ports, with their shared middleware. The routes
//! themselves are listed in `api/methods.rs`.

use std::sync::Arc;

use axum::Router;
use axum::extract::{FromRef, Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use http::HeaderValue;
use http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use tonic::Status;
use trimtab_proto::STALE_HEADER;

use crate::api::Components;
use crate::api::http::events::Feeds;
use crate::api::http::metrics::{self, Metrics};
use crate::api::http::{same_origin, server};
use crate::config::console::ConsoleSettings;
use crate::net::admission::http_error::HttpError;

/// A Content Security Policy that blocks inline scripts and styles, other origins, and building
/// HTML from strings.
const SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'self'; \
    frame-ancestors 'none'; require-trusted-types-for 'script'";

#[derive(Clone)]
pub(crate) struct ApiState {
    components: Components,
    feeds: Arc<Feeds>,
    console: Arc<ConsoleSettings>,
}

pub(crate) async fn openapi() -> impl IntoResponse {
    (
        [(CONTENT_TYPE, "application/json")],
        include_str!("openapi.json"),
    )
}

/// Builds the router for the API and console, which both ports serve.
pub(crate) fn api(
    routes: Router<ApiState>,
    components: Components,
    console: ConsoleSettings,
) -> Router {
    routes
        .route_layer(from_fn_with_state(components.clone(), guard))
        .with_state(ApiState {
            feeds: Arc::new(Feeds::new(components.clone())),
            components,
            console: Arc::new(console),
        })
}

/// Builds the main port's router. Requests for `paths` get a 404 that points to the HTTP port.
pub(crate) fn main_port(api: Router, paths: impl Iterator<Item = &'static str>) -> Router {
    let wrong_port = async || {
        let message = "this path is only served on the HTTP port; see `trimtab serve --http`";
        HttpError::from(Status::not_found(message))
    };
    paths.fold(api, |routes, path| routes.route(path, get(wrong_port)))
}

/// Builds the HTTP port's router, excluding `/livez`. `hosts` lists the allowed `Host` names.
pub(crate) fn http_port(api: Router, metrics: Metrics, hosts: Arc<[String]>) -> Router {
    let readiness = get(server::readiness).with_state(metrics.components.clone());
    let routes = api.route("/metrics", get(metrics::get).with_state(metrics));

    // Probes reveal nothing and can use any name, and rejecting them would trigger a restart.
    with_host_check(routes, hosts).route("/readyz", readiness)
}

/// Rejects requests to `routes` for any hostname that isn't in `hosts`, to prevent DNS rebinding.
pub(crate) fn with_host_check(routes: Router, hosts: Arc<[String]>) -> Router {
    routes.route_layer(from_fn_with_state(hosts, check_host))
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

/// Rejects cross-origin requests and adds the common response headers.
async fn guard(
    State(components): State<Components>,
    request: Request,
    next: Next,
) -> Result<Response, HttpError> {
    same_origin::check_origin(&request)
        .map_err(|error| Status::permission_denied(error.to_string()))?;

    let possibly_stale = components.cluster.possibly_stale();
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

impl FromRef<ApiState> for Components {
    fn from_ref(state: &ApiState) -> Components {
        state.components.clone()
    }
}

impl FromRef<ApiState> for Arc<ConsoleSettings> {
    fn from_ref(state: &ApiState) -> Arc<ConsoleSettings> {
        Arc::clone(&state.console)
    }
}

impl FromRef<ApiState> for Arc<Feeds> {
    fn from_ref(state: &ApiState) -> Arc<Feeds> {
        Arc::clone(&state.feeds)
    }
}
