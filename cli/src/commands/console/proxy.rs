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

/// Maximum body size that the proxy buffers. Large enough for any request that a replica would
/// accept, and for any error response.
const BODY_BYTES_MAX: usize = 1 << 20;

/// Timeout for write requests. Long enough for a replica to respond even without a quorum.
const WRITE_TIMEOUT: Duration = Duration::from_secs(15);

/// A reverse proxy that sends browser requests to the registry with the operator's credentials.
pub(super) struct Proxy {
    replicas: Replicas,
    /// Random secret that every request must present, as a cookie or a bearer token.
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
        Router::new()
            .fallback(handle_request)
            .with_state(Arc::new(self))
    }

    /// Compares `candidate` with the token in constant time.
    fn is_valid_token(&self, candidate: &str) -> bool {
        candidate.as_bytes().ct_eq(self.token.as_bytes()).into()
    }

    fn has_valid_token(&self, headers: &HeaderMap) -> bool {
        let header_values = |name| headers.get_all(name).iter().flat_map(HeaderValue::to_str);
        let bearer_tokens =
            header_values(AUTHORIZATION).filter_map(|value| value.strip_prefix("Bearer "));
        let cookies = header_values(COOKIE)
            .flat_map(|cookies| cookies.split(';'))
            .filter_map(|cookie| cookie.trim().split_once('='))
            .filter(|(name, _)| *name == self.cookie_name)
            .map(|(_, value)| value);
        bearer_tokens
            .chain(cookies)
            .any(|token| self.is_valid_token(token))
    }

    /// Moves a valid token from the query string into a cookie, so that the resulting URL is safe
    /// to share. Returns `None` if the query has no valid token.
    fn exchange_token_for_cookie(&self, uri: &Uri) -> Option<Response> {
        let pairs = uri.query()?.split('&');
        let (token_params, other_params): (Vec<&str>, Vec<&str>) =
            pairs.partition(|pair| pair.starts_with("token="));
        let token = token_params.first()?.strip_prefix("token=")?;
        if !self.is_valid_token(token) {
            return None;
        }

        // Browsers treat `//name` as another host, so collapse leading slashes to prevent an open
        // redirect.
        let mut location = format!("/{}", uri.path().trim_start_matches(['/', '\\']));
        if !other_params.is_empty() {
            location = format!("{location}?{}", other_params.join("&"));
        }
        let cookie = format!(
            "{}={token}; Path=/; HttpOnly; SameSite=Lax",
            self.cookie_name
        );
        Some(([(SET_COOKIE, cookie)], Redirect::to(&location)).into_response())
    }

    /// Forwards a request to a replica. The body is buffered so that the request can be retried on
    /// another replica.
    async fn forward(&self, request: Request) -> Result<Response, CliError> {
        let (parts, body) = request.into_parts();
        let body = to_bytes(body, BODY_BYTES_MAX).await.map_err(|error| {
            CliError::new(
                ErrorReason::InvalidArgument,
                format!("failed to read the request body: {error}"),
            )
        })?;

        let (retry, timeout) = if parts.method == Method::POST {
            (Retry::OnlyIfNotSent, WRITE_TIMEOUT)
        } else {
            (Retry::ReadOnly, DEFAULT_TIMEOUT)
        };
        let attempt = |channel| send_attempt(channel, &parts, body.clone());
        let forwarding = self.replicas.open("the request", retry, timeout, attempt);
        let (response, connection) = forwarding.await?;
        // This replica may be stale, so send the next request to a different one.
        if response.headers().contains_key(STALE_HEADER) {
            self.replicas.fail_over(connection);
        }
        Ok(response)
    }
}

async fn handle_request(State(proxy): State<Arc<Proxy>>, request: Request) -> Response {
    if let Err(reason) = check_host(&request, &[]).and_then(|()| check_origin(&request)) {
        return error_response(&CliError::new(
            ErrorReason::PermissionDenied,
            reason.to_string(),
        ));
    }
    if let Some(response) = proxy.exchange_token_for_cookie(request.uri()) {
        return response;
    }
    if !proxy.has_valid_token(request.headers()) {
        let error = CliError::new(ErrorReason::Unauthenticated, "missing or invalid token");
        return error_response(&error.hint("open the URL printed by `trimtab console`"));
    }

    let forwarded = proxy.forward(request).await;
    forwarded.unwrap_or_else(|error| error_response(&error))
}

/// Sends one attempt of a request to a replica. An `UNAVAILABLE` error means that the replica
/// didn't process the request.
async fn send_attempt(
    channel: ReplicaChannel,
    parts: &Parts,
    body: Bytes,
) -> Result<tonic::Response<Response>, Status> {
    let mut request = http::Request::new(tonic::body::Body::new(Full::new(body)));
    *request.method_mut() = parts.method.clone();
    *request.uri_mut() = parts.uri.clone();
    // The replica's main port also serves gRPC. Forward the content type only if it's JSON, so that
    // the replica can't mistake a browser request for a gRPC request.
    let content_type = parts.headers.get(CONTENT_TYPE);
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
    // Until it joins a cluster, a replica responds to HTTP requests with a gRPC status.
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
