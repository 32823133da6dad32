//! Classifies transport errors into attempt outcomes.

use std::error::Error as _;
use std::pin::Pin;

use h2::Reason;
use http::{Request, Response, Version};
use hyper::body::Incoming;
use hyper::client::conn::TrySendError;
use tonic::body::Body;
use tower::BoxError;
use trimtab_client_core::outcome::Outcome;

/// A response future. Dropping it cancels the request.
pub(crate) type PendingResponse =
    Pin<Box<dyn Future<Output = Result<Response<Incoming>, Failure>> + Send>>;

/// Why an attempt failed without a response.
pub(crate) struct Failure {
    pub(crate) outcome: Outcome,
    pub(crate) cause: BoxError,
    /// Advice to add to the error message.
    pub(crate) hint: Option<&'static str>,
    /// The request body, if it was not sent.
    pub(crate) unsent: Option<Body>,
}

impl Failure {
    pub(crate) fn new(outcome: Outcome, cause: impl Into<BoxError>) -> Self {
        Self {
            outcome,
            cause: cause.into(),
            hint: None,
            unsent: None,
        }
    }

    pub(crate) fn from_hyper(mut error: TrySendError<Request<Body>>, version: Version) -> Self {
        let unsent = error.take_message().map(Request::into_body);
        let error = error.into_error();
        let outcome = match unsent {
            Some(_) => Outcome::NotSent,
            None => classify_error(&error, version),
        };
        Self {
            outcome,
            cause: error.into(),
            hint: None,
            unsent,
        }
    }
}

/// Returns the outcome for an attempt that failed with `error`.
pub(crate) fn classify_error(error: &hyper::Error, version: Version) -> Outcome {
    let cause = error.source().and_then(|cause| cause.downcast_ref());
    let Some(cause): Option<&h2::Error> = cause else {
        return if error.is_user() {
            Outcome::Abandoned
        } else if version == Version::HTTP_2 {
            Outcome::ConnectionLost
        } else {
            // An HTTP/1.1 server can only abort a request by closing its connection, for example
            // after a panic.
            Outcome::Reset
        };
    };

    match cause.reason() {
        // REFUSED_STREAM (RFC 9113, section 8.7) and a graceful GOAWAY (section 6.8) both guarantee
        // that the server didn't process this request.
        Some(Reason::REFUSED_STREAM) if cause.is_reset() && cause.is_remote() => Outcome::NotSent,
        Some(Reason::NO_ERROR) if cause.is_go_away() && cause.is_remote() => Outcome::NotSent,
        // HTTP/2's equivalent of a 400 (section 8.1.1). grpc-go uses FRAME_SIZE_ERROR for a 431.
        Some(Reason::PROTOCOL_ERROR | Reason::FRAME_SIZE_ERROR)
            if cause.is_reset() && cause.is_remote() =>
        {
            Outcome::ClientError
        }
        Some(_) if cause.is_reset() => Outcome::Failure,
        Some(_) => Outcome::ConnectionLost,
        // The request cannot be sent over HTTP/2.
        None => Outcome::Abandoned,
    }
}
