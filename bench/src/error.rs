//! Benchmark errors.

use std::io;
use std::time::Duration;

use tonic::{Code, Status};

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// A benchmark failure. Each `action` is a verb phrase that follows "failed to".
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// A server rejected a request or didn't respond.
    #[error("failed to {action}: {} ({:?})", .status.message(), .status.code())]
    Call {
        action: &'static str,
        status: Box<Status>,
    },
    /// A file, socket or process operation failed.
    #[error("failed to {action}: {source}")]
    Io { action: String, source: io::Error },
    #[error("timed out after {1:?} waiting for {0}")]
    Timeout(String, Duration),
    /// The backend does not support the request.
    #[error("operation not supported by this backend")]
    Unsupported,
    /// The run says nothing about whether Trimtab meets its bounds, for the given reason.
    #[error("inconclusive, because {0}")]
    Inconclusive(String),
    #[error("{0}")]
    Other(String),
}

impl Error {
    /// Returns a `map_err` adapter for RPC errors.
    pub(crate) fn call(action: &'static str) -> impl FnOnce(Status) -> Self {
        move |status| match status.code() {
            Code::Unimplemented => Self::Unsupported,
            _ => Self::Call {
                action,
                status: Box::new(status),
            },
        }
    }

    /// Returns a `map_err` adapter for I/O errors.
    pub(crate) fn io(action: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let action = action.into();
        move |source| Self::Io { action, source }
    }

    /// Returns a `map_err` adapter for any other error, keeping only its message.
    pub(crate) fn other<E: std::fmt::Display>(action: &str) -> impl FnOnce(E) -> Self {
        move |error| Self::Other(format!("failed to {action}: {error}"))
    }
}
