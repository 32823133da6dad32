//! The Eureka HTTP server and its routes.
//!
//! Every route must also be listed in `api/methods.rs`.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Query, Request, State};
use axum::middleware::{map_request, map_response};
use axum::response::Response;
use axum::routing::{get, post, put};
use axum::{Extension, Router};
use bytes::Bytes;
use futures_util::future::OptionFuture;
use http::header::{CONTENT_LENGTH, LOCATION, ORIGIN};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use serde::Deserialize;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::time::sleep;
use tonic::Status;
use tracing::info;

use super::acks::Acks;
use super::bridge::{Bridge, Upstream};
use super::callers::Audience;
use super::fetch::{Feed, FetchTarget, document};
use super::format::Format;
use super::instance_info::{InstanceInfo, InstanceStatus};
use super::mapping;
use super::registration::Registrar;
use super::settings::EurekaSettings;
use crate::api::Components;
use crate::api::http::routes::with_host_check;
use crate::auth::access::Subject;
use crate::auth::client_connection::ClientConnection;
use crate::errors::from_invalid;
use crate::net::admission::http_error::HttpError;
use crate::net::bind;
use crate::net::listener::Acceptor;
use crate::net::port::Port;

/// How often acks are updated.
const ACK_UPDATE_INTERVAL: Duration = Duration::from_millis(250);

/// How long to wait for in-flight requests on shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct EurekaServer {
    pub(crate) address: SocketAddr,
    listener: TcpListener,
    settings: EurekaSettings,
    upstream: Option<Upstream>,
}

struct Api {
    registrar: Registrar,
    trusted: Feed,
    plaintext: Feed,
}

type Shared = State<Arc<Api>>;
type Client = Extension<Arc<ClientConnection>>;
type InstancePath = Path<(String, String)>;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Keepalive {
    status: InstanceStatus,
    last_dirty_timestamp: i64,
}

#[derive(Deserialize)]
struct NewStatus {
    value: InstanceStatus,
}

impl EurekaServer {
    pub(crate) fn bind(address: SocketAddr, settings: EurekaSettings) -> io::Result<EurekaServer> {
        let listener = bind::listen(address)?;
        let connect = |url| Upstream::new(url, settings.bridge_authorization.clone());
        let upstream = settings.bridge.as_ref().map(connect).transpose()?;
        Ok(EurekaServer {
            address: listener.local_addr()?,
            listener,
            settings,
            upstream,
        })
    }

    /// Serves until the replica stops. `hosts` lists the allowed `Host` names.
    pub(crate) async fn run(
        self,
        acceptor: Acceptor,
        components: Components,
        hosts: Arc<[String]>,
    ) {
        info!(address = %self.address, "serving Eureka API");

        let settings = self.settings;
        let warmup = Arc::default();
        let (bridge, bridging) = self
            .upstream
            .map(|upstream| Bridge::new(components.clone(), upstream, settings.import.clone()))
            .unzip();

        let acks = Acks::register(&components.callers.connected);
        let feed = |audience| {
            Feed::new(
                components.clone(),
                Arc::clone(&acks),
                audience,
                settings.clone(),
                bridge.clone(),
                Arc::clone(&warmup),
            )
        };

        let port = Port::Eureka {
            allows_plaintext: !settings.plaintext.is_empty(),
        };
        let api = Api {
            trusted: feed(Audience::Trusted),
            plaintext: feed(Audience::Plaintext),
            registrar: Registrar {
                components: components.clone(),
                plaintext: settings.plaintext,
                warmup,
                bridge,
            },
        };

        let background = async {
            let tasks = async {
                tokio::join!(
                    update_acks(&components, &acks),
                    OptionFuture::from(bridging)
                )
            };
            components.cluster.stop.run_until_cancelled(tasks).await;
            sleep(SHUTDOWN_TIMEOUT).await;
        };
        let serve = acceptor.serve(
            self.listener,
            port,
            with_host_check(routes(api), hosts).into(),
            Handle::current(),
            components.cluster.stop.clone(),
        );
        tokio::select! {
            () = serve => {}
            () = background => {}
        }
    }
}

async fn update_acks(components: &Components, acks: &Acks) {
    loop {
        sleep(ACK_UPDATE_INTERVAL).await;
        acks.expire(
            &components.callers.connected,
            components.cluster.started.elapsed(),
            components.cluster.raft.registry().applied().index,
        );
    }
}

fn routes(api: Api) -> Router {
    let mut router = Router::new();
    for base in ["/eureka", "/eureka/uncached"] {
        let apps = format!("{base}/apps");
        router = router
            .route(&apps, get(full_list))
            .route(&format!("{apps}/"), get(full_list))
            .route(&format!("{apps}/delta"), get(delta))
            .route(&format!("{base}/vips/{{name}}"), get(vip))
            .route(
                &format!("{apps}/{{app}}"),
                post(register)
                    .route_layer(map_response(add_rejection_reason))
                    .get(application),
            )
            .route(
                &format!("{apps}/{{app}}/{{id}}"),
                put(renew)
                    .route_layer(map_response(add_rejection_reason))
                    .get(instance)
                    .delete(deregister),
            )
            .route(
                &format!("{apps}/{{app}}/{{id}}/status"),
                put(set_status).delete(remove_status),
            );
    }

    router
        .route_layer(map_request(reject_browser_requests))
        .with_state(Arc::new(api))
}

/// Rejects browser requests, identified by their `Origin` header.
///
/// On a plaintext port, any web page that an engineer visits could otherwise register instances.
async fn reject_browser_requests(request: Request) -> Result<Request, HttpError> {
    if request.headers().contains_key(ORIGIN) {
        return Err(Status::permission_denied(
            "browser requests are not allowed on the Eureka port",
        )
        .into());
    }
    Ok(request)
}

/// Copies the rejection reason into the `Location` header so that it appears in Spring's logs.
///
/// Spring logs neither the body nor the reason phrase of an error response, but it does log a
/// `Location` that isn't a valid URI. Other clients ignore the header on errors.
async fn add_rejection_reason(method: Method, mut response: Response) -> Response {
    let status = response.status();
    if !status.is_client_error() || status == StatusCode::NOT_FOUND {
        return response;
    }
    let Some(rejection) = response.extensions().get::<Status>() else {
        return response;
    };

    let reason = format!(
        "Trimtab rejected the registration: {:.500}",
        rejection.message()
    );
    if let Ok(value) = HeaderValue::try_from(reason) {
        response.headers_mut().insert(LOCATION, value);
        // Drop the body from keepalive errors. Spring would try to parse it as an instance and fail
        // before logging the header.
        if method == Method::PUT {
            response.headers_mut().remove(CONTENT_LENGTH);
            *response.body_mut() = Body::empty();
        }
    }
    response
}

impl Api {
    async fn fetch(
        &self,
        client: &ClientConnection,
        request: &http::request::Parts,
        target: FetchTarget,
    ) -> Response {
        let feed = match client.subject {
            Subject::EurekaPlaintext => &self.plaintext,
            _ => &self.trusted,
        };
        feed.respond(client, request, &target).await
    }
}

async fn full_list(api: Shared, client: Client, request: http::request::Parts) -> Response {
    api.fetch(&client, &request, FetchTarget::All).await
}

async fn delta(api: Shared, client: Client, request: http::request::Parts) -> Response {
    api.fetch(&client, &request, FetchTarget::Delta).await
}

async fn application(
    api: Shared,
    client: Client,
    Path(app): Path<String>,
    request: http::request::Parts,
) -> Result<Response, HttpError> {
    let service = mapping::service(&app).map_err(from_invalid)?;
    Ok(api
        .fetch(&client, &request, FetchTarget::Application(service))
        .await)
}

/// Looks up an application by its `vipAddress`, which always equals the application name.
async fn vip(
    api: Shared,
    client: Client,
    Path(name): Path<String>,
    request: http::request::Parts,
) -> Result<Response, HttpError> {
    let service = mapping::service(&name).map_err(from_invalid)?;
    Ok(api
        .fetch(&client, &request, FetchTarget::Vip(service))
        .await)
}

async fn register(
    api: Shared,
    client: Client,
    Path(app): Path<String>,
    body: Bytes,
) -> Result<StatusCode, HttpError> {
    let info = InstanceInfo::parse(&body).map_err(|error| HttpError::invalid(error.to_string()))?;
    if !info.app.eq_ignore_ascii_case(&app) {
        return Err(HttpError::invalid(
            "the app field must match the application name in the path",
        ));
    }
    api.registrar
        .target(&client, &app, info.id())?
        .register(&info)
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn instance(
    api: Shared,
    client: Client,
    Path((app, id)): InstancePath,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    let instance = api.registrar.target(&client, &app, &id)?.get()?;
    Ok(document(Format::accepted(&headers), "instance", &instance)?)
}

async fn renew(
    api: Shared,
    client: Client,
    Path((app, id)): InstancePath,
    query: Query<Keepalive>,
) -> Result<(), HttpError> {
    let target = api.registrar.target(&client, &app, &id)?;
    Ok(target
        .renew(query.status, query.last_dirty_timestamp)
        .await?)
}

async fn deregister(
    api: Shared,
    client: Client,
    Path((app, id)): InstancePath,
) -> Result<(), HttpError> {
    Ok(api
        .registrar
        .target(&client, &app, &id)?
        .deregister()
        .await?)
}

async fn set_status(
    api: Shared,
    client: Client,
    Path((app, id)): InstancePath,
    query: Query<NewStatus>,
) -> Result<(), HttpError> {
    let target = api.registrar.target(&client, &app, &id)?;
    if query.value == InstanceStatus::Up {
        target.undrain().await?;
    } else {
        target.drain().await?;
    }
    Ok(())
}

async fn remove_status(
    api: Shared,
    client: Client,
    Path((app, id)): InstancePath,
) -> Result<(), HttpError> {
    Ok(api.registrar.target(&client, &app, &id)?.undrain().await?)
}
