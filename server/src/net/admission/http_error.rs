//! HTTP error responses, which use the same JSON format and error codes as the CLI.

use axum::Json;
use axum::response::{IntoResponse, Response};
use http::header::{ALLOW, RETRY_AFTER};
use http::{HeaderValue, StatusCode};
use serde_json::{Value, json};
use tonic::{Code, Status};
use trimtab_proto::error_details::{ErrorDetails, Reason};

use crate::errors::PUSHBACK;

/// A gRPC status rendered as an HTTP response.
#[derive(Debug)]
pub(crate) struct HttpError {
    status: Status,
    http_status: StatusCode,
    code: &'static str,
}

impl HttpError {
    /// Creates an `INVALID_ARGUMENT` error.
    pub(crate) fn invalid(message: impl Into<String>) -> HttpError {
        Status::invalid_argument(message).into()
    }

    pub(crate) fn to_json(&self) -> Value {
        let details = ErrorDetails::from_status(&self.status);
        json!({"error": {
            "code": self.code,
            "message": self.status.message(),
            "hints": [],
            "reason": details.reason.map_or("", Reason::name),
            "field": details.field.unwrap_or_default(),
            "overrides": details.overrides,
            "actions": details.actions,
        }})
    }

    /// Overrides the HTTP status derived from the gRPC code.
    pub(crate) fn with_http_status(self, http_status: StatusCode) -> HttpError {
        HttpError {
            http_status,
            ..self
        }
    }
}

impl From<Status> for HttpError {
    fn from(status: Status) -> HttpError {
        let has = |key: &str| status.metadata().contains_key(key);
        let (http_status, code) = match status.code() {
            Code::InvalidArgument => (StatusCode::BAD_REQUEST, "invalid_argument"),
            Code::OutOfRange => (StatusCode::PAYLOAD_TOO_LARGE, "invalid_argument"),
            Code::Unimplemented if has("allow") => (StatusCode::METHOD_NOT_ALLOWED, "usage"),
            Code::NotFound | Code::Unimplemented => (StatusCode::NOT_FOUND, "not_found"),
            Code::Unauthenticated => (StatusCode::UNAUTHORIZED, "unauthenticated"),
            Code::PermissionDenied => (StatusCode::FORBIDDEN, "permission_denied"),
            Code::FailedPrecondition
                if ErrorDetails::from_status(&status).reason == Some(Reason::NotReady) =>
            {
                (StatusCode::CONFLICT, "not_ready")
            }
            Code::FailedPrecondition => (StatusCode::CONFLICT, "rejected"),
            Code::Aborted => (StatusCode::CONFLICT, "conflict"),
            Code::ResourceExhausted if has(PUSHBACK) => {
                (StatusCode::TOO_MANY_REQUESTS, "unavailable")
            }
            Code::ResourceExhausted => (StatusCode::CONFLICT, "rejected"),
            Code::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, "unavailable"),
            // A 503 would imply that the change wasn't applied, but it may have been.
            Code::Unknown => (StatusCode::GATEWAY_TIMEOUT, "outcome_unknown"),
            Code::DeadlineExceeded => (StatusCode::GATEWAY_TIMEOUT, "wait_timeout"),
            _ => (StatusCode::INTERNAL_SERVER_ERROR, "failed"),
        };

        HttpError {
            status,
            http_status,
            code,
        }
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        let mut response = (self.http_status, Json(self.to_json())).into_response();
        if let Some(allowed) = self.status.metadata().as_ref().get(ALLOW) {
            response.headers_mut().insert(ALLOW, allowed.clone());
        }
        if self.http_status == StatusCode::TOO_MANY_REQUESTS {
            let seconds = HeaderValue::from_static("1");
            response.headers_mut().insert(RETRY_AFTER, seconds);
        }

        response.extensions_mut().insert(self.status);
        response
    }
}
