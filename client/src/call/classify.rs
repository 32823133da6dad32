//! Classifies HTTP and gRPC responses into outcomes.
//!
//! See `docs/reference/load-reports.md` for the full table of statuses.

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use tonic::Code;
use trimtab_proto::requests::{self, Status};

use crate::call::deadline::CallDeadline;
use crate::endpoint::Outcome;

const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// Reads the gRPC status from headers or trailers as a load report status.
fn grpc_status(headers: &HeaderMap, deadline: Option<CallDeadline>) -> Option<Status> {
    let status = match grpc_code(headers)? {
        // Some servers, including tonic, return `CANCELLED` when the deadline expires.
        Code::Cancelled if deadline.is_some_and(|deadline| deadline.has_expired()) => {
            Status::TIMEOUT
        }
        code => Status::grpc(code as u16),
    };
    Some(status)
}

fn classify_status(status: Status) -> Outcome {
    match status.outcome() {
        _ if status.is_overload() => Outcome::Overloaded,
        requests::Outcome::Success | requests::Outcome::Redirect => Outcome::Success,
        requests::Outcome::ClientError => Outcome::ClientError,
        requests::Outcome::Failure => Outcome::Failure,
        requests::Outcome::Canceled => Outcome::Canceled,
    }
}

/// Returns the gRPC code from trailers, or from the headers of a trailers-only response.
pub(crate) fn grpc_code(headers: &HeaderMap) -> Option<Code> {
    headers
        .get(GRPC_STATUS)
        .map(|value| Code::from_bytes(value.as_bytes()))
}

/// Rewrites `CANCELLED` to `DEADLINE_EXCEEDED` if the deadline has expired, as gRPC specifies.
///
/// Some servers, including tonic, report an expired deadline as `CANCELLED`, and their response can
/// arrive just before our own timer fires.
pub(crate) fn map_cancel_to_deadline_exceeded(
    headers: &mut HeaderMap,
    deadline: Option<CallDeadline>,
) {
    if let Some(deadline) = deadline
        && grpc_code(headers) == Some(Code::Cancelled)
        && deadline.has_expired()
    {
        headers.insert(
            GRPC_STATUS,
            HeaderValue::from(Code::DeadlineExceeded as i32),
        );
    }
}

/// Returns `true` for a gRPC content type. Excludes gRPC-Web, which puts its status in the body.
pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE);
    let rest = kind.and_then(|kind| kind.as_bytes().strip_prefix(b"application/grpc"));
    rest.is_some_and(|rest| !rest.starts_with(b"-web"))
}

/// Returns a response's status and outcome. The outcome is `None` if the headers aren't enough to
/// determine it.
pub(crate) fn response_head(
    code: StatusCode,
    headers: &HeaderMap,
    deadline: Option<CallDeadline>,
) -> (Status, Option<Outcome>) {
    // An HTTP 5xx is a failure regardless of any gRPC status.
    let grpc = if code.is_server_error() {
        None
    } else {
        grpc_status(headers, deadline)
    };
    let status = grpc.unwrap_or_else(|| Status::http(code.as_u16()));

    let is_final = grpc.is_some() || code.as_u16() >= 400;
    (status, is_final.then(|| classify_status(status)))
}

/// Classifies a completed response whose headers didn't determine the outcome.
pub(crate) fn response_end(
    head: Status,
    trailers: Option<&HeaderMap>,
    is_grpc: bool,
    deadline: Option<CallDeadline>,
) -> (Status, Outcome) {
    let status = match trailers.and_then(|trailers| grpc_status(trailers, deadline)) {
        Some(status) => status,
        // A gRPC response must end with a status.
        None if is_grpc => Status::BROKEN,
        None => head,
    };
    (status, classify_status(status))
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::Response;
    use std::time::Duration;

    fn build_response(status: u16, grpc: Option<Code>) -> Response<()> {
        let mut response = Response::builder().status(status);
        if let Some(code) = grpc {
            response = response.header(GRPC_STATUS, code as i32);
        }
        response.body(()).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn cancelled_at_the_deadline_is_deadline_exceeded() {
        for (remaining_ms, expected) in [(5, Code::DeadlineExceeded), (500, Code::Cancelled)] {
            let mut headers = build_response(200, Some(Code::Cancelled)).headers().clone();
            let remaining = Duration::from_millis(remaining_ms);
            map_cancel_to_deadline_exceeded(
                &mut headers,
                CallDeadline::earliest(&HeaderMap::new(), None, Some(remaining)),
            );
            assert_eq!(grpc_code(&headers), Some(expected));
        }
    }

    #[test]
    fn error_outcomes_are_determined_by_headers() {
        for (status, code, expected) in [
            (200, None, None),
            (304, None, None),
            (404, None, Some(Outcome::ClientError)),
            (429, None, Some(Outcome::Overloaded)),
            (503, None, Some(Outcome::Failure)),
            (503, Some(Code::Ok), Some(Outcome::Failure)),
            (200, Some(Code::Ok), Some(Outcome::Success)),
            (200, Some(Code::Unimplemented), Some(Outcome::ClientError)),
        ] {
            let response = build_response(status, code);
            let (_, outcome) = response_head(response.status(), response.headers(), None);
            assert_eq!(outcome, expected, "{status} {code:?}");
        }
    }

    #[test]
    fn grpc_response_without_a_status_is_a_failure() {
        assert_eq!(
            response_end(Status::OK, None, true, None).1,
            Outcome::Failure
        );
        assert_eq!(
            response_end(Status::OK, None, false, None).1,
            Outcome::Success
        );
    }
}
