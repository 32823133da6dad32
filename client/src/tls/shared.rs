//! Types shared by builds with and without TLS.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

/// How a service's instances must authenticate, overriding what the registry says.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum PeerVerification {
    /// Require a certificate signed by a custom CA.
    CustomCa {
        file: PathBuf,
        /// The DNS name or IP address in the certificate.
        server_name: String,
    },
    Identity(Arc<str>),
}

/// A failure to connect to a replica. No request was sent.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    #[error(transparent)]
    Io(#[from] io::Error),
    /// Either side rejected the other's certificate, or the replica doesn't use TLS.
    #[error("{0}")]
    #[cfg_attr(not(feature = "_tls"), allow(dead_code))]
    Untrusted(String),
}

/// A connection from a caller, after its handshake.
pub(crate) struct Accepted<S, R> {
    pub(crate) stream: S,
    /// The caller's authenticated identity, or `None` on a plaintext connection.
    pub(crate) identity: Option<Arc<str>>,
    /// Resolves when the caller's certificate is no longer valid.
    pub(crate) rejected: R,
}
