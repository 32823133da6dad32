//! The error type for requests to a service.

use std::error::Error as StdError;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use tonic::{Code, Status};
use tower::BoxError;

use crate::error::error_chain;

type SharedError = Arc<dyn StdError + Send + Sync>;

/// A request to a service failed, or its response was incomplete.
///
/// The message names the URL without its query, which may contain secrets. As with reqwest's
/// errors, the underlying cause, such as a [`hyper::Error`], is only available from
/// [`source`](StdError::source).
#[derive(Debug, Clone)]
pub struct RequestError {
    kind: RequestErrorKind,
    url: Option<Box<str>>,
    detail: Detail,
}

/// The category of a [`RequestError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum RequestErrorKind {
    /// The URL, the request or a redirect isn't supported. Retrying won't help.
    Invalid,
    /// Every instance is unreachable or at its concurrency limit, so the request wasn't sent.
    NoInstance,
    /// The connection or stream broke, and the instance may have processed the request.
    Transport,
    /// The request timed out.
    DeadlineExceeded,
    /// There's no route yet, because TLS authentication with the registry failed.
    Unauthenticated,
    /// The Tokio runtime in which the client was built has shut down.
    RuntimeShutDown,
    /// An error from reqwest or another middleware, such as an undecodable response.
    #[cfg(feature = "reqwest")]
    Other,
}

#[derive(Debug, Clone)]
enum Detail {
    Own {
        message: String,
        source: Option<SharedError>,
    },
    /// Another crate's error, which provides both the message and the source.
    #[cfg(feature = "reqwest")]
    Foreign(SharedError),
}

impl RequestError {
    pub(crate) fn new(kind: RequestErrorKind, message: impl fmt::Display) -> Self {
        Self {
            kind,
            url: None,
            detail: Detail::Own {
                message: message.to_string(),
                source: None,
            },
        }
    }

    pub(crate) fn invalid(message: impl fmt::Display) -> Self {
        Self::new(RequestErrorKind::Invalid, message)
    }

    pub(crate) fn timeout(after: Duration, waiting_for: impl fmt::Display) -> Self {
        let message = format!("timed out after {after:.1?} waiting for {waiting_for}");
        Self::new(RequestErrorKind::DeadlineExceeded, message)
    }

    pub(crate) fn transport(message: String, source: BoxError) -> Self {
        Self {
            kind: RequestErrorKind::Transport,
            url: None,
            detail: Detail::Own {
                message,
                source: Some(source.into()),
            },
        }
    }

    /// Names the request in the message. A gRPC request's URI is only a path.
    pub(crate) fn with_url(mut self, uri: &Uri) -> Self {
        let url = match (uri.scheme(), uri.host()) {
            (Some(scheme), Some(host)) => format!("{scheme}://{host}{}", uri.path()).into(),
            _ => uri.path().into(),
        };
        self.url = Some(url);
        self
    }

    /// Returns the error's category.
    pub fn kind(&self) -> RequestErrorKind {
        self.kind
    }

    /// Returns `true` if the request timed out.
    pub fn is_timeout(&self) -> bool {
        self.kind == RequestErrorKind::DeadlineExceeded
    }

    /// Returns `true` if retrying the same request later could succeed.
    pub fn is_transient(&self) -> bool {
        matches!(
            self.kind,
            RequestErrorKind::NoInstance
                | RequestErrorKind::Transport
                | RequestErrorKind::DeadlineExceeded
        )
    }

    /// Returns the reqwest error that this wraps, such as one from `error_for_status`.
    #[cfg(feature = "reqwest")]
    pub fn as_reqwest(&self) -> Option<&reqwest::Error> {
        match &self.detail {
            Detail::Own { .. } => None,
            Detail::Foreign(error) => error.downcast_ref(),
        }
    }

    #[cfg(feature = "reqwest")]
    fn foreign(kind: RequestErrorKind, error: BoxError) -> Self {
        Self {
            kind,
            url: None,
            detail: Detail::Foreign(error.into()),
        }
    }
}

impl fmt::Display for RequestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(url) = &self.url {
            write!(f, "request for {url} failed: ")?;
        }
        match &self.detail {
            Detail::Own { message, .. } => f.write_str(message),
            #[cfg(feature = "reqwest")]
            Detail::Foreign(error) => error.fmt(f),
        }
    }
}

impl StdError for RequestError {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        match &self.detail {
            Detail::Own { source, .. } => Some(source.as_deref()?),
            #[cfg(feature = "reqwest")]
            Detail::Foreign(error) => error.source(),
        }
    }
}

/// Recovers this crate's error if reqwest wrapped it, as it does for timeouts and broken bodies.
#[cfg(feature = "reqwest")]
impl From<reqwest::Error> for RequestError {
    fn from(error: reqwest::Error) -> Self {
        let mut causes = std::iter::successors(error.source(), |&cause| cause.source());
        let own = causes.find_map(|cause| match cause.downcast_ref::<std::io::Error>() {
            // An I/O error's `source` skips the error that it wraps.
            Some(io) => io.get_ref()?.downcast_ref::<Self>(),
            None => cause.downcast_ref(),
        });

        match own {
            Some(own) => own.clone(),
            None if error.is_timeout() => {
                Self::foreign(RequestErrorKind::DeadlineExceeded, error.into())
            }
            None => Self::foreign(RequestErrorKind::Other, error.into()),
        }
    }
}

/// Recovers this crate's error from a middleware stack, unless another middleware has wrapped it.
#[cfg(feature = "reqwest")]
impl From<reqwest_middleware::Error> for RequestError {
    fn from(error: reqwest_middleware::Error) -> Self {
        match error {
            reqwest_middleware::Error::Reqwest(error) => error.into(),
            reqwest_middleware::Error::Middleware(error) => error
                .downcast()
                .unwrap_or_else(|other| Self::foreign(RequestErrorKind::Other, other.into())),
        }
    }
}

/// Converts to the [`Status`] that tonic clients return, keeping the original error as its source.
impl From<RequestError> for Status {
    fn from(error: RequestError) -> Self {
        let code = match error.kind {
            RequestErrorKind::Invalid => Code::InvalidArgument,
            RequestErrorKind::NoInstance | RequestErrorKind::Transport => Code::Unavailable,
            RequestErrorKind::DeadlineExceeded => Code::DeadlineExceeded,
            RequestErrorKind::Unauthenticated => Code::Unauthenticated,
            RequestErrorKind::RuntimeShutDown => Code::Cancelled,
            #[cfg(feature = "reqwest")]
            RequestErrorKind::Other => Code::Internal,
        };

        // Only the message survives if a handler returns this status, so it includes the causes.
        let mut status = Status::new(code, error_chain(&error));
        status.set_source(Arc::new(error));
        status
    }
}
