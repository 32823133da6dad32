//! The errors of this crate.

use std::fmt;
use std::time::Duration;

use tonic::{Code, Status};
use tower::BoxError;
pub use trimtab_proto::error_details::{ErrorDetails, Reason};

/// Why a request to the registry, or a call to a service, failed.
///
/// The message says what was wrong, with which value, and what to do.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A name, number or address is not valid. Nothing changed. The same request fails again.
    #[error("{0}")]
    Invalid(Rejection),

    /// The service, instance or revision does not exist.
    #[error("{0}")]
    NotFound(String),

    /// A safety check refused the change. Nothing changed. The message has the numbers.
    #[error("{0}")]
    Rejected(Rejection),

    /// A safety check refused the change, because too few instances are ready, a group is still in
    /// use, or a replica is behind. Nothing changed. The same request can succeed later.
    #[error("{0}")]
    NotReady(Rejection),

    /// Another request changed the route or the instance first. This request changed nothing. The
    /// message names the other request.
    #[error("{0}")]
    Conflict(String),

    /// The role of this process does not allow the request. Nothing changed. The message names the
    /// identity.
    #[error("{0}")]
    PermissionDenied(String),

    /// A replica and this process did not accept each other's certificates. Nothing was sent.
    #[error("{request} was not sent, because there is no trusted connection{errors}")]
    Unauthenticated {
        /// The name of the request.
        request: &'static str,
        /// The last error of each replica.
        errors: AttemptErrors,
    },

    /// No replica processed the request. Nothing changed.
    #[error(
        "the registry is unavailable: {request} failed on every replica within {after:.1?}{errors}"
    )]
    Unavailable {
        /// The name of the request.
        request: &'static str,
        /// How long the request was tried.
        after: Duration,
        /// The last error of each replica.
        errors: AttemptErrors,
    },

    /// The response was lost, so the request may have been processed. Check the state before you
    /// repeat it.
    #[error("the outcome of {request} is unknown: {reason}")]
    UnknownOutcome {
        /// The name of the request.
        request: &'static str,
        /// The reason why there is no response.
        reason: String,
    },

    /// No endpoint of the service could take the call.
    #[error(
        "no instance of {service}{} {}",
        for_rule(rule),
        no_instance_reason(*known, *not_ready, *without_free_stream, last_error)
    )]
    NoInstance {
        /// The service called.
        service: String,
        /// The number of instances that this process connects to.
        known: usize,
        /// How many of them are registered as not ready.
        not_ready: usize,
        /// The number of connected endpoints without a free HTTP/2 stream.
        without_free_stream: usize,
        /// The last connection error.
        last_error: Option<String>,
        /// The rule that matches the call, such as "header x-tester=alice to v42". The numbers are
        /// then those of its group.
        rule: Option<String>,
    },

    /// The connection broke after the call was sent.
    #[error("the connection to {address} ({service}) broke during the call: {reason}")]
    Transport {
        /// The service called.
        service: String,
        /// The address of the instance.
        address: String,
        /// The error of the transport.
        reason: String,
    },

    /// A time limit was exceeded.
    #[error("{waiting_for} took longer than {after:.1?}")]
    DeadlineExceeded {
        /// What took too long.
        waiting_for: String,
        /// The limit.
        after: Duration,
    },

    /// An instance cannot listen, or its server has ended with an error.
    #[error("the instance cannot serve: {}", error_chain(&**.0))]
    Serve(BoxError),

    /// An HTTP request is not valid, or its response cannot be used.
    #[cfg(feature = "reqwest")]
    #[error(transparent)]
    Reqwest(#[from] reqwest::Error),

    /// Another middleware in a `reqwest-middleware` stack returned an error.
    #[cfg(feature = "reqwest")]
    #[error(transparent)]
    Middleware(BoxError),

    /// The registry sent an invalid message.
    #[error("the registry sent a malformed {0}")]
    Malformed(String),

    /// The client was dropped during the request.
    #[error("the client was closed")]
    Closed,

    /// The Tokio runtime in which the client was built has shut down.
    #[error(
        "the client's Tokio runtime has shut down; build the client in a runtime that outlives it"
    )]
    RuntimeShutDown,

    /// Another status that the registry returned.
    #[error("{} ({:?})", .0.message(), .0.code())]
    Other(Box<Status>),
}

fn for_rule(rule: &Option<String>) -> String {
    match rule {
        Some(rule) => format!(" for the rule `{rule}`"),
        None => String::new(),
    }
}

fn no_instance_reason(
    known: usize,
    not_ready: usize,
    without_free_stream: usize,
    last_error: &Option<String>,
) -> String {
    if without_free_stream > 0 {
        return format!(
            "has a free stream: {known} known, {without_free_stream} connected with all streams in use"
        );
    }

    if known > 0 && not_ready == known {
        return format!("is ready: {known} known; `trimtab status SERVICE` shows the reasons");
    }

    let last_error = match last_error {
        Some(error) => format!("; the last error was: {error}"),
        None => String::new(),
    };
    format!("can be reached: {known} known, none connected{last_error}")
}

/// Why a request was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Rejection {
    /// The text for people. It may change with any release.
    pub message: String,
    /// The reason, the field and the possible overrides, for programs.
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

/// The last error of each replica that was tried.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AttemptErrors(pub Vec<AttemptError>);

/// The last error of one replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttemptError {
    /// The configured endpoint.
    pub endpoint: String,
    /// The error.
    pub error: String,
    /// Its cause, if a program can act on it.
    pub reason: Option<Reason>,
}

// === impl Error ===

impl Error {
    pub(crate) fn invalid(message: impl fmt::Display) -> Self {
        Self::Invalid(message.to_string().into())
    }

    /// Whether a time limit was exceeded.
    pub fn is_timeout(&self) -> bool {
        match self {
            Self::DeadlineExceeded { .. } => true,
            #[cfg(feature = "reqwest")]
            Self::Reqwest(error) => error.is_timeout(),
            _ => false,
        }
    }

    /// Converts the status of a replica's response to `request`.
    #[doc(hidden)]
    pub fn from_status(request: &'static str, status: Status) -> Self {
        let message = status.message().to_owned();
        let details = ErrorDetails::from_status(&status);
        let is_not_ready = details.reason == Some(Reason::NotReady);

        match status.code() {
            Code::FailedPrecondition if is_not_ready => {
                Self::NotReady(Rejection { message, details })
            }
            Code::InvalidArgument | Code::OutOfRange => {
                Self::Invalid(Rejection { message, details })
            }
            Code::NotFound => Self::NotFound(message),
            Code::FailedPrecondition => Self::Rejected(Rejection { message, details }),
            Code::Aborted => Self::Conflict(message),
            Code::PermissionDenied => Self::PermissionDenied(message),
            Code::Unknown => Self::UnknownOutcome {
                request,
                reason: message,
            },
            _ => Self::Other(Box::new(status)),
        }
    }

    /// Whether the same request can succeed later without a change.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Unavailable { .. }
            | Self::UnknownOutcome { .. }
            | Self::NotReady(_)
            | Self::NoInstance { .. }
            | Self::Transport { .. }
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

/// Recovers this crate's error from a middleware stack, unless another middleware has wrapped it.
#[cfg(feature = "reqwest")]
impl From<reqwest_middleware::Error> for Error {
    fn from(error: reqwest_middleware::Error) -> Self {
        match error {
            reqwest_middleware::Error::Reqwest(error) => Self::Reqwest(error),
            reqwest_middleware::Error::Middleware(error) => error
                .downcast()
                .unwrap_or_else(|other| Self::Middleware(other.into())),
        }
    }
}

/// Clients that tonic generated return a [`Status`]. The error is its source.
impl From<Error> for Status {
    fn from(error: Error) -> Self {
        let code = match &error {
            Error::Invalid(_) => Code::InvalidArgument,
            Error::NotFound(_) => Code::NotFound,
            Error::Rejected(_) | Error::NotReady(_) => Code::FailedPrecondition,
            Error::Conflict(_) => Code::Aborted,
            Error::PermissionDenied(_) => Code::PermissionDenied,
            Error::Unauthenticated { .. } => Code::Unauthenticated,
            Error::Unavailable { .. } | Error::NoInstance { .. } | Error::Transport { .. } => {
                Code::Unavailable
            }
            Error::UnknownOutcome { .. } => Code::Unknown,
            Error::DeadlineExceeded { .. } => Code::DeadlineExceeded,
            Error::Malformed(_) | Error::Serve(_) => Code::Internal,
            #[cfg(feature = "reqwest")]
            Error::Reqwest(error) if error.is_timeout() => Code::DeadlineExceeded,
            #[cfg(feature = "reqwest")]
            Error::Reqwest(_) | Error::Middleware(_) => Code::Internal,
            Error::Closed | Error::RuntimeShutDown => Code::Cancelled,
            Error::Other(status) => status.code(),
        };

        let mut status = Status::new(code, error_chain(&error));
        status.set_source(std::sync::Arc::new(error));
        status
    }
}

// === impl AttemptErrors ===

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
        if !text.ends_with(&cause_text) {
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
    fn an_unavailable_registry_names_each_replica_and_what_it_said() {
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
        assert_eq!(Status::from(error).code(), Code::Unavailable);
    }

    #[test]
    fn statuses_sort_into_what_a_caller_can_act_on() {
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
