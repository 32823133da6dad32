//! All that the crate needs of TLS. Only this module differs between builds with and without it.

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
