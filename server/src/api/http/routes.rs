//! The table of HTTP routes. A row gives the path, the access that it needs, and its handler.
//!
//! `openapi.toml` has the documentation of each route.

use std::sync::{Arc, LazyLock};

use axum::Router;
use axum::extract::{FromRef, Request, State};
use axum::handler::Handler;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get, post};
use http::HeaderValue;
use http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use tonic::Status;
use trimtab_proto::STALE_HEADER;

use crate::api::Parts;
use crate::api::http::events::{self, Feeds};
use crate::api::http::metrics::{self, Metrics};
use crate::api::http::{
    changes, console, prometheus_targets, reads, rollouts, same_origin, server,
};
use crate::auth::access::Access::{self, Deploy, Operate, Probe, Read};
use crate::config::console::ConsoleSettings;
use crate::net::admission::http_error::HttpError;
use crate::net::admission::methods::Kind::{self, Follow, LongRead, Lookup};
use crate::net::admission::methods::{self, Method};

/// Allows no inline script or style, no other host, and no HTML from strings.
const SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'self'; \
    frame-ancestors 'none'; require-trusted-types-for 'script'";

#[derive(Clone)]
struct ApiState {
    parts: Parts,
    feeds: Arc<Feeds>,
    console: Arc<ConsoleSettings>,
}

/// One row of [`ROUTES`].
struct Route {
    method: Method,
    handler: MethodRouter<ApiState>,
}

const STEERS: &str = "trimtab rollout pause, resume, promote or abort";

/// Only the HTTP port answers these. [`http_port`] adds their handlers.
static OF_HTTP_PORT: [Method; 3] = [
    methods::get("/livez", Probe, Lookup),
    methods::get("/readyz", Probe, Lookup),
    methods::get("/metrics", Read, LongRead),
];

#[rustfmt::skip]
static ROUTES: LazyLock<Vec<Route>> = LazyLock::new(|| vec![
    read("/", Lookup, console::page),
    read("/services/{service}", Lookup, console::page),
    read("/cluster", Lookup, console::page),
    read("/map", Lookup, console::page),
    read("/assets/{*file}", Lookup, console::asset),
    read("/openapi.json", Lookup, openapi),

    read("/api/v1/session", Lookup, reads::session),
    read("/api/v1/cluster", LongRead, reads::cluster),
    read("/api/v1/events", Follow, events::get),
    read("/api/v1/map", LongRead, reads::map),
    read("/api/v1/prometheus", LongRead, prometheus_targets::get),
    read("/api/v1/rollouts", LongRead, rollouts::list),
    read("/api/v1/services", LongRead, reads::services),
    read("/api/v1/services/{service}", LongRead, reads::service),
    read("/api/v1/services/{service}/acks", Follow, reads::acks),
    read("/api/v1/services/{service}/callers", LongRead, reads::callers),
    read("/api/v1/services/{service}/history", LongRead, reads::history),
    read("/api/v1/services/{service}/instances", LongRead, reads::instances),
    read("/api/v1/services/{service}/load", LongRead, reads::load),
    read("/api/v1/services/{service}/rollout", LongRead, rollouts::get),
    read("/api/v1/services/{service}/timeline", Lookup, reads::timeline),

    change("/api/v1/services/{service}/canary", Deploy, "trimtab canary", changes::canary),
    change("/api/v1/services/{service}/shift", Deploy, "trimtab shift", changes::shift),
    change("/api/v1/services/{service}/switch", Deploy, "trimtab switch", changes::switch),
    change("/api/v1/services/{service}/policy", Deploy, "trimtab policy", changes::policy),
    change("/api/v1/services/{service}/rules", Deploy, "trimtab rules", changes::rules),
    change("/api/v1/services/{service}/rollback", Deploy, "trimtab rollback", changes::rollback),
    change("/api/v1/services/{service}/teardown", Deploy, "trimtab teardown", changes::teardown),
    change("/api/v1/services/{service}/forget", Operate, "trimtab forget", changes::forget),
    change("/api/v1/services/{service}/rollout", Deploy, "trimtab rollout start", rollouts::start),
    change("/api/v1/services/{service}/rollout/pause", Deploy, STEERS, rollouts::pause),
    change("/api/v1/services/{service}/rollout/resume", Deploy, STEERS, rollouts::resume),
    change("/api/v1/services/{service}/rollout/promote", Deploy, STEERS, rollouts::promote),
    change("/api/v1/services/{service}/rollout/abort", Deploy, STEERS, rollouts::abort),
    change("/api/v1/services/{service}/instances/{instance}/drain", Deploy,
        "trimtab instance drain", changes::drain),
    change("/api/v1/services/{service}/instances/{instance}/undrain", Deploy,
        "trimtab instance undrain", changes::undrain),
    change("/api/v1/services/{service}/instances/{instance}/capacity", Deploy,
        "trimtab instance capacity", changes::capacity),
]);

fn read<T: 'static>(path: &'static str, kind: Kind, handler: impl Handler<T, ApiState>) -> Route {
    Route {
        method: methods::get(path, Read, kind),
        handler: get(handler),
    }
}

/// `command` does the same on the command line. Refusals name it.
fn change<T: 'static>(
    path: &'static str,
    access: Access,
    command: &'static str,
    handler: impl Handler<T, ApiState>,
) -> Route {
    Route {
        method: methods::post(path, access, command),
        handler: post(handler),
    }
}

async fn openapi() -> impl IntoResponse {
    (
        [(CONTENT_TYPE, "application/json")],
        include_str!("openapi.json"),
    )
}

/// All HTTP routes, for admission.
pub(crate) fn methods() -> Vec<&'static Method> {
    let of_api = ROUTES.iter().map(|route| &route.method);
    OF_HTTP_PORT.iter().chain(of_api).collect()
}

/// The API and the console. Both the main port and the HTTP port serve them.
pub(crate) fn api(parts: Parts, console: ConsoleSettings) -> Router {
    let add = |router: Router<ApiState>, route: &Route| {
        router.route(route.method.path, route.handler.clone())
    };
    let router = ROUTES.iter().fold(Router::new(), add);
    router
        .route_layer(from_fn_with_state(parts.clone(), guard))
        .with_state(ApiState {
            feeds: Arc::new(Feeds::new(parts.clone())),
            parts,
            console: Arc::new(console),
        })
}

/// The HTTP routes of the main port.
pub(crate) fn main_port(api: Router) -> Router {
    let elsewhere = async || {
        let message = "only the port of `trimtab serve --http` has this path";
        HttpError::from(Status::not_found(message))
    };
    let paths = OF_HTTP_PORT.iter().map(|method| method.path);
    paths.fold(api, |routes, path| routes.route(path, get(elsewhere)))
}

/// All routes of the HTTP port but `/livez`. `hosts` are the names that browsers may use.
pub(crate) fn http_port(api: Router, metrics: Metrics, hosts: Vec<String>) -> Router {
    // Probes and scrapes use any name, and a refusal would cause a restart or hide an outage.
    api.route_layer(from_fn_with_state(Arc::<[String]>::from(hosts), check_host))
        .route(
            "/readyz",
            get(server::readiness).with_state(metrics.parts.clone()),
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
    State(parts): State<Parts>,
    request: Request,
    next: Next,
) -> Result<Response, HttpError> {
    same_origin::check_origin(&request).map_err(Status::permission_denied)?;
    let possibly_stale = parts.cluster.possibly_stale();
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

impl FromRef<ApiState> for Parts {
    fn from_ref(state: &ApiState) -> Parts {
        state.parts.clone()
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
