//! Decides from a response or an error how a call ended.
//!
//! docs/reference/load-reports.md has the table of all statuses.

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use tonic::Code;
use trimtab_proto::requests::{self, Status};

use crate::call::deadline::CallDeadline;
use crate::endpoint::Outcome;

/// The header or trailer that has the gRPC status.
const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// Converts the gRPC status in headers or trailers.
fn grpc_status(headers: &HeaderMap, limit: Option<CallDeadline>) -> Option<Status> {
    let status = match grpc_code(headers)? {
        // Some servers, for example tonic's, return this code when the deadline is exceeded.
        Code::Cancelled if limit.is_some_and(|limit| limit.has_expired()) => Status::TIMEOUT,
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

/// The gRPC status in trailers, or in the headers of a response without a body.
pub(crate) fn grpc_code(headers: &HeaderMap) -> Option<Code> {
    headers
        .get(GRPC_STATUS)
        .map(|value| Code::from_bytes(value.as_bytes()))
}

/// Replaces CANCELLED by DEADLINE_EXCEEDED if the deadline was reached. Some servers, for example
/// tonic's, end a call with CANCELLED when its deadline is exceeded. This can happen shortly before
/// this process notices the deadline. gRPC defines DEADLINE_EXCEEDED for that.
pub(crate) fn map_cancel_to_deadline_exceeded(
    headers: &mut HeaderMap,
    limit: Option<CallDeadline>,
) {
    if let Some(limit) = limit
        && grpc_code(headers) == Some(Code::Cancelled)
        && limit.has_expired()
    {
        headers.insert(
            GRPC_STATUS,
            HeaderValue::from(Code::DeadlineExceeded as i32),
        );
    }
}

/// Whether a request or response uses gRPC. gRPC-Web does not count: its status is in the body.
pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE);
    let rest = kind.and_then(|kind| kind.as_bytes().strip_prefix(b"application/grpc"));
    rest.is_some_and(|rest| !rest.starts_with(b"-web"))
}

/// Returns the status in the head of a response, and the outcome if the head decides it.
pub(crate) fn response_head(
    code: StatusCode,
    headers: &HeaderMap,
    limit: Option<CallDeadline>,
) -> (Status, Option<Outcome>) {
    // An HTTP status of 5xx is a failure, whatever gRPC status comes with it.
    let grpc = if code.is_server_error() {
        None
    } else {
        grpc_status(headers, limit)
    };
    let status = grpc.unwrap_or_else(|| Status::http(code.as_u16()));

    let is_final = grpc.is_some() || code.as_u16() >= 400;
    (status, is_final.then(|| classify_status(status)))
}

/// The status and the outcome of a complete response, if its `head` did not decide them.
pub(crate) fn response_end(
    head: Status,
    trailers: Option<&HeaderMap>,
    is_grpc: bool,
    limit: Option<CallDeadline>,
) -> (Status, Outcome) {
    let status = match trailers.and_then(|trailers| grpc_status(trailers, limit)) {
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
    fn head_decides_the_outcome_of_errors() {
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
