//! Authenticates browser requests by token and forwards them to a replica's main port.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes, to_bytes};
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Redirect, Response};
use http::header::{AUTHORIZATION, CONTENT_TYPE, COOKIE, FROM, SET_COOKIE};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use http_body_util::Full;
use serde_json::Value;
use subtle::ConstantTimeEq as _;
use tonic::Status;
use tower::ServiceExt as _;
use trimtab_client::registry::{DEFAULT_TIMEOUT, ReplicaChannel, Replicas, Retry};
use trimtab_proto::STALE_HEADER;
use trimtab_server::api::http::same_origin::{check_host, check_origin};

use crate::actor::default_actor;
use crate::error::{CliError, ErrorReason};

/// Maximum body size that the proxy buffers. Exceeds both the largest request that a replica
/// accepts and the largest error that it returns.
const BODY_BYTES_MAX: usize = 1 << 20;

/// Timeout for write requests. Long enough for a replica to respond even without a quorum.
const CHANGE_DEADLINE: Duration = Duration::from_secs(15);

pub(super) struct Proxy {
    replicas: Replicas,
    token: String,
    /// Name of the token cookie. Includes the port, because browsers share cookies across all ports
    /// on a host.
    cookie_name: String,
}

impl Proxy {
    pub(super) fn new(replicas: Replicas, port: u16) -> Proxy {
        Proxy {
            replicas,
            token: format!("{:032x}", rand::random::<u128>()),
            cookie_name: format!("trimtab-token-{port}"),
        }
    }

    pub(super) fn token(&self) -> &str {
        &self.token
    }

    pub(super) fn into_router(self) -> Router {
        Router::new().fallback(handle).with_state(Arc::new(self))
    }

    fn is_token(&self, text: &str) -> bool {
        text.as_bytes().ct_eq(self.token.as_bytes()).into()
    }

    fn has_token(&self, headers: &HeaderMap) -> bool {
        let texts = |name| headers.get_all(name).iter().flat_map(HeaderValue::to_str);
        let bearer = texts(AUTHORIZATION).filter_map(|value| value.strip_prefix("Bearer "));
        let cookies = texts(COOKIE)
            .flat_map(|cookies| cookies.split(';'))
            .filter_map(|cookie| cookie.trim().split_once('='))
            .filter(|(name, _)| *name == self.cookie_name)
            .map(|(_, value)| value);
        bearer.chain(cookies).any(|token| self.is_token(token))
    }

    /// Moves a valid token from the query string into a cookie, so that the resulting URL is safe
    /// to share. Returns `None` if the query has no valid token.
    fn log_in(&self, uri: &Uri) -> Option<Response> {
        let pairs = uri.query()?.split('&');
        let (tokens, others): (Vec<&str>, Vec<&str>) =
            pairs.partition(|pair| pair.starts_with("token="));
        let token = tokens.first()?.strip_prefix("token=")?;
        if !self.is_token(token) {
            return None;
        }

        // Browsers treat `//name` as another host, so collapse leading slashes to prevent an open
        // redirect.
        let mut location = format!("/{}", uri.path().trim_start_matches(['/', '\\']));
        if !others.is_empty() {
            location = format!("{location}?{}", others.join("&"));
        }
        let cookie = format!(
            "{}={token}; Path=/; HttpOnly; SameSite=Lax",
            self.cookie_name
        );
        Some(([(SET_COOKIE, cookie)], Redirect::to(&location)).into_response())
    }

    async fn forward(&self, request: Request) -> Result<Response, CliError> {
        let (head, body) = request.into_parts();
        let body = to_bytes(body, BODY_BYTES_MAX).await.map_err(|error| {
            CliError::new(
                ErrorReason::InvalidArgument,
                format!("failed to read the request body: {error}"),
            )
        })?;

        let (retry, deadline) = if head.method == Method::POST {
            (Retry::OnlyIfNotSent, CHANGE_DEADLINE)
        } else {
            (Retry::ReadOnly, DEFAULT_TIMEOUT)
        };
        let attempt = |channel| send(channel, &head, body.clone());
        let sent = self.replicas.open("the request", retry, deadline, attempt);
        let (response, connection) = sent.await?;
        // This replica may be stale, so send the next request to a different one.
        if response.headers().contains_key(STALE_HEADER) {
            self.replicas.fail_over(connection);
        }
        Ok(response)
    }
}

async fn handle(State(proxy): State<Arc<Proxy>>, request: Request) -> Response {
    if let Err(reason) = check_host(&request, &[]).and_then(|()| check_origin(&request)) {
        return error_response(&CliError::new(
            ErrorReason::PermissionDenied,
            reason.to_string(),
        ));
    }
    if let Some(response) = proxy.log_in(request.uri()) {
        return response;
    }
    if !proxy.has_token(request.headers()) {
        let error = CliError::new(ErrorReason::Unauthenticated, "missing or invalid token");
        return error_response(&error.hint("open the URL printed by `trimtab console`"));
    }

    let forwarded = proxy.forward(request).await;
    forwarded.unwrap_or_else(|error| error_response(&error))
}

/// Sends a single attempt. An `UNAVAILABLE` error means that the replica didn't process it.
async fn send(
    channel: ReplicaChannel,
    head: &Parts,
    body: Bytes,
) -> Result<tonic::Response<Response>, Status> {
    let mut request = http::Request::new(tonic::body::Body::new(Full::new(body)));
    *request.method_mut() = head.method.clone();
    *request.uri_mut() = head.uri.clone();
    // Only forward a JSON content type, so the replica can't mistake the request for gRPC.
    let content_type = head.headers.get(CONTENT_TYPE);
    if let Some(json) = content_type.filter(|name| name.as_bytes().starts_with(b"application/json"))
    {
        request.headers_mut().insert(CONTENT_TYPE, json.clone());
    }
    if let Ok(actor) = HeaderValue::try_from(default_actor()) {
        request.headers_mut().insert(FROM, actor);
    }

    let response = channel
        .oneshot(request)
        .await
        .map_err(|error| Status::from_error(error.into()))?
        .map(Body::new);
    if response.headers().contains_key(Status::GRPC_STATUS) {
        return Err(Status::unavailable(
            "the replica has not joined a cluster yet",
        ));
    }
    if response.status() == StatusCode::SERVICE_UNAVAILABLE {
        let body = to_bytes(response.into_body(), BODY_BYTES_MAX).await;
        let body: Value = serde_json::from_slice(&body.unwrap_or_default()).unwrap_or_default();
        let message = body["error"]["message"].as_str();
        return Err(Status::unavailable(message.unwrap_or_default()));
    }
    Ok(tonic::Response::new(response))
}

fn error_response(error: &CliError) -> Response {
    let status = match error.reason() {
        ErrorReason::InvalidArgument => StatusCode::BAD_REQUEST,
        ErrorReason::Unauthenticated => StatusCode::UNAUTHORIZED,
        ErrorReason::PermissionDenied => StatusCode::FORBIDDEN,
        ErrorReason::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        ErrorReason::OutcomeUnknown => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::BAD_GATEWAY,
    };
    (
        status,
        [(CONTENT_TYPE, "application/json")],
        error.to_http_json(),
    )
        .into_response()
}
