//! The types that are the same in builds with and without TLS.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

/// What all instances of a service must prove, whatever the registry says.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum PeerVerification {
    /// A certificate that another CA has signed.
    CustomCa {
        file: PathBuf,
        /// The DNS name or IP address in the certificate.
        server_name: String,
    },
    Identity(Arc<str>),
}

/// Why there is no connection to a replica. Nothing was sent.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    #[error(transparent)]
    Io(#[from] io::Error),
    /// One side refused the certificate of the other, or the replica does not use TLS.
    #[error("{0}")]
    #[cfg_attr(not(feature = "_tls"), allow(dead_code))]
    Untrusted(String),
}

/// A connection from a caller, after its handshake.
pub(crate) struct Accepted<S, R> {
    pub(crate) stream: S,
    /// The identity that the caller has proven. `None`: the connection has no TLS.
    pub(crate) identity: Option<Arc<str>>,
    /// A future that returns when the certificate of the caller is no longer accepted.
    pub(crate) rejected: R,
}
