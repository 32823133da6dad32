//! Decides from a response or an error whether the endpoint failed.

use std::error::Error;

use h2::Reason;
use http::response::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use tonic::Code;

use crate::call::deadline::Limit;
use crate::endpoint::Outcome;

/// The header or trailer that has the gRPC status.
const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// The outcome of a call that ended with this gRPC status.
pub(crate) fn outcome_of(code: Code, limit: Option<Limit>) -> Outcome {
    match code {
        // Some servers, for example tonic's, return this code when the deadline is exceeded.
        Code::Cancelled if limit.is_some_and(|limit| limit.is_reached()) => Outcome::Failure,
        // These codes mean a failure of the endpoint, not of the request.
        Code::Unknown
        | Code::DeadlineExceeded
        | Code::Internal
        | Code::Unavailable
        | Code::DataLoss => Outcome::Failure,
        // The limit may apply only to this caller.
        Code::ResourceExhausted => Outcome::Overloaded,
        _ => Outcome::Success,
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
pub(crate) fn correct_late_status(headers: &mut HeaderMap, limit: Option<Limit>) {
    if let Some(limit) = limit
        && grpc_code(headers) == Some(Code::Cancelled)
        && limit.is_reached()
    {
        headers.insert(
            GRPC_STATUS,
            HeaderValue::from(Code::DeadlineExceeded as i32),
        );
    }
}

/// Whether a request or response uses gRPC.
pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    headers
        .get(header::CONTENT_TYPE)
        .is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// Returns the outcome of a call, if the head of its response is enough to know it.
pub(crate) fn outcome_of_head(
    head: &Parts,
    is_grpc: bool,
    is_whole: bool,
    limit: Option<Limit>,
) -> Option<Outcome> {
    if head.status.is_server_error() {
        return Some(Outcome::Failure);
    }
    if let Some(code) = grpc_code(&head.headers) {
        return Some(outcome_of(code, limit));
    }
    if head.status == StatusCode::TOO_MANY_REQUESTS {
        return Some(Outcome::Overloaded);
    }
    match (is_whole, is_grpc) {
        (false, _) => None,
        // The response has no gRPC status.
        (true, true) => Some(Outcome::Failure),
        (true, false) => Some(Outcome::Success),
    }
}

/// The outcome of a call that ended with this HTTP/2 error.
pub(crate) fn outcome_of_error(error: &hyper::Error) -> Outcome {
    let cause = error.source().and_then(|cause| cause.downcast_ref());
    let Some(cause): Option<&h2::Error> = cause else {
        return if error.is_user() {
            Outcome::Superseded
        } else {
            Outcome::ConnectionLost
        };
    };
    match cause.reason() {
        // The server did not process this request (RFC 9113, section 8.7), or any request after an
        // earlier stream (section 6.8).
        Some(Reason::REFUSED_STREAM) if cause.is_reset() && cause.is_remote() => Outcome::NotSent,
        Some(Reason::NO_ERROR) if cause.is_go_away() && cause.is_remote() => Outcome::NotSent,
        Some(_) if cause.is_reset() => Outcome::Failure,
        Some(_) => Outcome::ConnectionLost,
        // The request cannot be sent over HTTP/2.
        None => Outcome::Superseded,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::Response;
    use std::time::Duration;

    fn answer(status: u16, grpc: Option<Code>) -> Response<()> {
        let mut response = Response::builder().status(status);
        if let Some(code) = grpc {
            response = response.header(GRPC_STATUS, code as i32);
        }
        response.body(()).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn cancelled_at_the_deadline_is_deadline_exceeded() {
        for (left_ms, expected) in [(5, Code::DeadlineExceeded), (500, Code::Cancelled)] {
            let mut headers = answer(200, Some(Code::Cancelled)).headers().clone();
            let left = Duration::from_millis(left_ms);
            correct_late_status(&mut headers, Limit::of(&HeaderMap::new(), None, Some(left)));
            assert_eq!(grpc_code(&headers), Some(expected));
        }
    }

    #[test]
    fn head_decides_the_outcome_of_a_response_without_a_body() {
        let decided = |status, code, grpc, is_whole| {
            let (head, ()) = answer(status, code).into_parts();
            outcome_of_head(&head, grpc, is_whole, None)
        };
        assert_eq!(decided(200, None, true, false), None);
        assert_eq!(decided(200, None, true, true), Some(Outcome::Failure));
        assert_eq!(decided(200, None, false, true), Some(Outcome::Success));
        assert_eq!(decided(429, None, false, false), Some(Outcome::Overloaded));
        assert_eq!(decided(503, None, false, false), Some(Outcome::Failure));
        let not_found = decided(200, Some(Code::NotFound), true, true);
        assert_eq!(not_found, Some(Outcome::Success));
    }
}
