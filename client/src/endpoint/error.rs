//! Why a connection to an instance couldn't be opened, or was lost.

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use tower::BoxError;

use crate::error::error_chain;
use crate::registry::failed_attempt::needs_tls;
use crate::tls::HandshakeError;

/// A connection couldn't be opened, so nothing was sent.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    #[error("invalid address: expected host:port")]
    InvalidAddress,
    /// The DNS lookup or TCP connect failed. Boxed because hyper-util's error type is private.
    #[error(transparent)]
    Tcp(BoxError),
    #[error("connection timed out after {0:.1?}")]
    Timeout(Duration),
    #[error(transparent)]
    Tls(#[from] HandshakeError),
    #[error(transparent)]
    Lost(#[from] CloseReason),
    #[error("this process has too many open connections; raise its file limit (ulimit -n)")]
    FileLimit,
    #[error("the instance was removed or became unreachable")]
    Withdrawn,
}

/// Why a connection no longer accepts requests.
#[derive(Clone, Debug, Default, thiserror::Error)]
pub(crate) enum CloseReason {
    #[default]
    #[error("the instance closed the connection")]
    Closed,
    #[error("connection lost: {}", error_chain(&**.0))]
    Broken(Arc<hyper::Error>),
    #[error("the instance requires TLS; set TRIMTAB_TLS or ClientBuilder::tls_dir")]
    TlsRequired,
    #[error("the instance is not responding to requests or new connections")]
    Hung,
    #[error("a request failed to connect to the instance")]
    Unreachable,
    #[error("too many removed instances still have requests in flight")]
    Evicted,
    #[error("the instance's identity was revoked")]
    Revoked,
}

impl CloseReason {
    /// Converts the result of hyper's connection future.
    pub(crate) fn from_result(result: hyper::Result<()>) -> Self {
        result.map_or_else(Self::from, |()| Self::Closed)
    }
}

impl From<hyper::Error> for CloseReason {
    fn from(error: hyper::Error) -> Self {
        if error.source().is_some_and(needs_tls) {
            Self::TlsRequired
        } else {
            Self::Broken(Arc::new(error))
        }
    }
}
