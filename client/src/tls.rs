//! TLS support, behind an interface that is the same whether or not a TLS feature is enabled.

#[cfg(not(feature = "_tls"))]
mod disabled;
#[cfg(feature = "_tls")]
mod enabled;
mod shared;

#[cfg(not(feature = "_tls"))]
pub(crate) use disabled::*;
#[cfg(feature = "_tls")]
pub(crate) use enabled::*;
pub(crate) use shared::{ConnectError, PeerVerification};
