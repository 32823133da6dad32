//! Path, query and body extractors that reject invalid input with a JSON error.

use std::time::Duration;

use axum::body::Bytes;
use axum::extract::{FromRequest, FromRequestParts, Path, Request};
use http::StatusCode;
use http::header::{CONTENT_TYPE, FROM};
use http::request::Parts;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use trimtab_proto::v1::ChangeOptions;
use trimtab_registry::name::ServiceName;

use crate::auth::client_connection::ClientConnection;
use crate::convert;
use crate::errors::from_invalid;
use crate::net::admission::http_error::HttpError;
use crate::operations::principal::Principal;

/// The `{service}` path parameter.
pub(crate) struct Service(pub(super) ServiceName);

/// The `{instance}` path parameter.
pub(crate) struct Instance(pub(super) String);

pub(crate) struct Query<T>(pub(super) T);

/// A request to change the service named in the path.
pub(crate) struct Change<T> {
    pub(super) service: String,
    pub(super) client: Principal,
    pub(super) options: Option<ChangeOptions>,
    /// The remaining body fields after extracting `options`.
    pub(super) body: T,
}

/// A body or query that accepts no fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Empty {}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Options {
    actor: Option<String>,
    reason: String,
    dry_run: bool,
    force: bool,
    redeploy: bool,
    request_id: String,
}

/// The names of the fields in `Options`. These are separated from the rest of the request body
/// manually, because serde doesn't support `deny_unknown_fields` with `flatten`.
const OPTIONS: [&str; 6] = [
    "actor",
    "reason",
    "dry_run",
    "force",
    "redeploy",
    "request_id",
];

#[derive(Deserialize)]
struct Segments {
    service: String,
    #[serde(default)]
    instance: String,
}

async fn extract_segments(parts: &mut Parts) -> Result<Segments, HttpError> {
    let path = Path::from_request_parts(parts, &()).await;
    let Path(segments) = path.map_err(|error| HttpError::invalid(error.body_text()))?;
    Ok(segments)
}

impl<S: Sync> FromRequestParts<S> for Service {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Service, HttpError> {
        let name = extract_segments(parts).await?.service;
        Ok(Service(ServiceName::parse(&name).map_err(from_invalid)?))
    }
}

impl<S: Sync> FromRequestParts<S> for Instance {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Instance, HttpError> {
        Ok(Instance(extract_segments(parts).await?.instance))
    }
}

impl<S: Sync, T: DeserializeOwned> FromRequestParts<S> for Query<T> {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Query<T>, HttpError> {
        let query = axum::extract::Query::try_from_uri(&parts.uri)
            .map_err(|error| HttpError::invalid(error.body_text()))?;
        Ok(Query(query.0))
    }
}

impl<S: Sync, T: DeserializeOwned> FromRequest<S> for Change<T> {
    type Rejection = HttpError;

    async fn from_request(request: Request, _: &S) -> Result<Change<T>, HttpError> {
        let (mut parts, body) = request.into_parts();
        require_json(&parts)?;
        // Reject query parameters instead of ignoring them. Otherwise, a request with
        // `?dry_run=true` would apply the change for real.
        if parts.uri.query().is_some_and(|query| !query.is_empty()) {
            let message =
                "query parameters are not allowed in write requests; put options in the JSON body";
            return Err(HttpError::invalid(message));
        }

        let Service(service) = Service::from_request_parts(&mut parts, &()).await?;
        let client = ClientConnection::from_extensions(&parts.extensions)?;
        let principal = Principal::from_extensions(&parts.extensions)?;
        let default_actor = match parts.headers.get(FROM) {
            Some(from) => String::from_utf8_lossy(from.as_bytes()).into_owned(),
            // This user connected through a proxy. Omit the address, which would only identify the
            // proxy.
            None if client.is_user => String::new(),
            None => format!("HTTP client at {}", client.address.ip()),
        };

        let bytes = Bytes::from_request(Request::from_parts(parts, body), &())
            .await
            .map_err(|error| HttpError::invalid(error.body_text()))?;
        let mut fields = parse_json_object(&bytes)?;
        let options = OPTIONS.iter().filter_map(|name| fields.remove_entry(*name));
        let options: Options = deserialize_fields(options.collect())?;

        Ok(Change {
            service: service.to_string(),
            client: principal,
            options: Some(ChangeOptions {
                actor: options.actor.unwrap_or(default_actor),
                reason: options.reason,
                dry_run: options.dry_run,
                force: options.force,
                request_id: options.request_id,
                redeploy: options.redeploy,
                ..ChangeOptions::default()
            }),
            body: deserialize_fields(fields)?,
        })
    }
}

/// Requires a JSON content type to prevent CSRF. Browsers can send some other types cross-origin
/// without a preflight request.
fn require_json(parts: &Parts) -> Result<(), HttpError> {
    let content_type = parts
        .headers
        .get(CONTENT_TYPE)
        .and_then(|value| value.to_str().ok()?.split(';').next());
    if content_type.is_some_and(|name| name.trim().eq_ignore_ascii_case("application/json")) {
        return Ok(());
    }
    let message = "Content-Type must be application/json; with curl, use --json";
    Err(HttpError::invalid(message).with_http_status(StatusCode::UNSUPPORTED_MEDIA_TYPE))
}

/// Parses a JSON object. An empty body is rejected because it usually means that an earlier command
/// in a script failed.
fn parse_json_object(bytes: &[u8]) -> Result<Map<String, Value>, HttpError> {
    let fields = serde_json::from_slice(bytes).map_err(|error| {
        HttpError::invalid(format!(
            "request body must be a JSON object (use {{}} for no options): {error}"
        ))
    })?;
    reject_null(&fields)?;
    Ok(fields)
}

/// Rejects null values, which jq emits for missing data. Treating a null field as omitted could
/// broaden a change or drop its precondition.
fn reject_null(fields: &Map<String, Value>) -> Result<(), HttpError> {
    fields.iter().try_for_each(|(name, value)| match value {
        Value::Null => Err(HttpError::invalid(format!(
            "{name:?} is null; set a value or omit the field"
        ))),
        Value::Object(inner) => reject_null(inner),
        _ => Ok(()),
    })
}

fn deserialize_fields<T: DeserializeOwned>(fields: Map<String, Value>) -> Result<T, HttpError> {
    let parsed = serde_path_to_error::deserialize(Value::Object(fields));
    parsed.map_err(|error| HttpError::invalid(error.to_string()))
}

/// Converts an `_ms` field to a Protobuf duration.
pub(super) fn millis(value: Option<u64>) -> Option<prost_types::Duration> {
    value.map(|millis| convert::duration(Duration::from_millis(millis)))
}
