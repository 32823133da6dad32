//! The error type for setup and for requests to the registry.

use std::fmt;
use std::time::Duration;

use tonic::{Code, Status};
use tower::BoxError;
pub use trimtab_proto::error_details::{ErrorDetails, Reason};

/// An error from setting up a client or an instance, or from a request to the registry.
///
/// Requests to services fail with a [`RequestError`](crate::RequestError) instead.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A name, number or address is invalid. Nothing changed, and retrying won't help.
    #[error("{0}")]
    Invalid(Rejection),

    /// The service, instance or revision does not exist.
    #[error("{0}")]
    NotFound(Rejection),

    /// A safety check rejected the change, so it wasn't applied.
    #[error("{0}")]
    Rejected(Rejection),

    /// A safety check rejected the change, but the cause is temporary. Nothing was applied, and a
    /// retry may succeed.
    ///
    /// This happens when too few instances are ready, a group is still in use or a replica is
    /// lagging.
    #[error("{0}")]
    NotReady(Rejection),

    /// A concurrent request changed the route or instance first, so this one wasn't applied.
    ///
    /// The message identifies the conflicting request.
    #[error("{0}")]
    Conflict(Rejection),

    /// This client's role doesn't permit the request, so it wasn't applied.
    ///
    /// The message includes the client's identity.
    #[error("{0}")]
    PermissionDenied(Rejection),

    /// TLS authentication with the registry failed, so the request wasn't sent.
    #[error("TLS authentication with the registry failed, so {request} was not sent{errors}")]
    #[non_exhaustive]
    Unauthenticated {
        /// The RPC name.
        request: &'static str,
        /// The last error from each replica.
        errors: AttemptErrors,
    },

    /// No replica was able to process the request, so nothing changed.
    #[error(
        "the registry is unavailable: {request} failed on every replica within {after:.1?}{errors}"
    )]
    #[non_exhaustive]
    Unavailable {
        /// The RPC name.
        request: &'static str,
        /// Total time spent across all attempts.
        after: Duration,
        /// The last error from each replica.
        errors: AttemptErrors,
    },

    /// The response was lost, so the request may or may not have been applied. Check the current
    /// state before retrying.
    #[error("the outcome of {request} is unknown: {reason}")]
    #[non_exhaustive]
    UnknownOutcome {
        /// The RPC name.
        request: &'static str,
        /// Why no response arrived.
        reason: String,
    },

    /// The operation timed out.
    #[error("timed out after {after:.1?} waiting for {waiting_for}")]
    #[non_exhaustive]
    DeadlineExceeded {
        /// What the operation was waiting for.
        waiting_for: String,
        /// The timeout that expired.
        after: Duration,
    },

    /// An instance failed to listen, or its server exited with an error.
    #[error("failed to serve: {}", error_chain(&**.0))]
    Serve(BoxError),

    /// The registry sent an invalid message.
    #[error("the registry sent a malformed {0}")]
    Malformed(String),

    /// The client was dropped during the request.
    #[error("the client was closed")]
    Closed,

    /// Any other status returned by the registry.
    #[error("{} ({:?})", .0.message(), .0.code())]
    Other(Box<Status>),
}

/// Why a request was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct Rejection {
    /// A human-readable explanation. The wording may change in any release.
    pub message: String,
    /// Machine-readable details: the reason code, the offending field and any available overrides.
    pub details: ErrorDetails,
}

impl From<String> for Rejection {
    fn from(message: String) -> Self {
        Self {
            message,
            details: ErrorDetails::default(),
        }
    }
}

/// The last error from each replica that was tried.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AttemptErrors(pub(crate) Vec<AttemptError>);

/// The last error from one replica.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AttemptError {
    /// The configured endpoint.
    pub endpoint: String,
    /// The error message.
    pub error: String,
    /// A machine-readable reason code, if there is one.
    pub reason: Option<Reason>,
}

// === impl Error ===

impl Error {
    pub(crate) fn invalid(message: impl fmt::Display) -> Self {
        Self::Invalid(message.to_string().into())
    }

    /// Creates an [`Error::DeadlineExceeded`].
    #[doc(hidden)]
    pub fn deadline_exceeded(waiting_for: impl Into<String>, after: Duration) -> Self {
        Self::DeadlineExceeded {
            waiting_for: waiting_for.into(),
            after,
        }
    }

    /// Converts the status that a replica returned for the RPC named `request`.
    #[doc(hidden)]
    pub fn from_status(request: &'static str, status: Status) -> Self {
        let rejection = Rejection {
            message: status.message().to_owned(),
            details: ErrorDetails::from_status(&status),
        };
        let is_not_ready = rejection.details.reason == Some(Reason::NotReady);

        match status.code() {
            Code::FailedPrecondition if is_not_ready => Self::NotReady(rejection),
            Code::InvalidArgument | Code::OutOfRange => Self::Invalid(rejection),
            Code::NotFound => Self::NotFound(rejection),
            Code::FailedPrecondition => Self::Rejected(rejection),
            Code::Aborted => Self::Conflict(rejection),
            Code::PermissionDenied => Self::PermissionDenied(rejection),
            Code::Unknown => Self::UnknownOutcome {
                request,
                reason: rejection.message,
            },
            _ => Self::Other(Box::new(status)),
        }
    }

    /// Returns `true` if retrying the same request later could succeed.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Unavailable { .. }
            | Self::UnknownOutcome { .. }
            | Self::NotReady(_)
            | Self::DeadlineExceeded { .. } => true,
            Self::Other(status) => matches!(
                status.code(),
                Code::ResourceExhausted | Code::Cancelled | Code::DeadlineExceeded
            ),
            _ => false,
        }
    }
}

impl From<trimtab_client_core::error::Error> for Error {
    fn from(error: trimtab_client_core::error::Error) -> Self {
        match error {
            trimtab_client_core::error::Error::Invalid(message) => Self::Invalid(message.into()),
            trimtab_client_core::error::Error::Malformed(message) => Self::Malformed(message),
        }
    }
}

// === impl AttemptErrors ===

impl AttemptErrors {
    /// Returns each replica's error.
    pub fn iter(&self) -> impl Iterator<Item = &AttemptError> {
        self.0.iter()
    }
}

impl fmt::Display for AttemptErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, attempt) in self.0.iter().enumerate() {
            let separator = if position == 0 { " (" } else { "; " };
            write!(f, "{separator}{}: {}", attempt.endpoint, attempt.error)?;
        }
        if self.0.is_empty() {
            Ok(())
        } else {
            write!(f, ")")
        }
    }
}

/// Formats an error and its causes as one line.
pub(crate) fn error_chain(error: &(dyn std::error::Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text.push_str(": ");
            text.push_str(&cause_text);
        }
        source = cause.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unavailable_error_lists_each_replica_and_its_error() {
        let error = Error::Unavailable {
            request: "Shift",
            after: Duration::from_millis(5_000),
            errors: AttemptErrors(vec![
                AttemptError {
                    endpoint: "127.0.0.1:7070".into(),
                    error: "connection refused".into(),
                    reason: None,
                },
                AttemptError {
                    endpoint: "127.0.0.1:7071".into(),
                    error: "no quorum".into(),
                    reason: None,
                },
            ]),
        };
        assert_eq!(
            error.to_string(),
            "the registry is unavailable: Shift failed on every replica within 5.0s \
             (127.0.0.1:7070: connection refused; 127.0.0.1:7071: no quorum)"
        );
        assert!(error.is_transient());
    }

    #[test]
    fn status_codes_map_to_error_variants() {
        let sorted = |status| Error::from_status("Shift", status);
        assert!(matches!(
            sorted(Status::invalid_argument("x")),
            Error::Invalid(_)
        ));
        assert!(matches!(sorted(Status::not_found("x")), Error::NotFound(_)));
        assert!(matches!(
            sorted(Status::failed_precondition("x")),
            Error::Rejected(_)
        ));
        assert!(matches!(sorted(Status::aborted("x")), Error::Conflict(_)));
        assert!(matches!(
            sorted(Status::unknown("x")),
            Error::UnknownOutcome { .. }
        ));
        assert!(matches!(sorted(Status::data_loss("x")), Error::Other(_)));
    }
}
