//! Connections accepted by an [`Instance`](crate::Instance).
//!
//! With TLS enabled, callers authenticate with a client certificate. To authorize requests by their
//! identity, serve [`Incoming::with_callers`] and read the [`Caller`]:
//!
//! ```
//! use tonic::{Request, Status};
//! use trimtab_client::incoming::Caller;
//!
//! fn only_cart<T>(request: &Request<T>) -> Result<(), Status> {
//!     let caller = request.extensions().get::<Caller>();
//!     match caller.and_then(Caller::identity) {
//!         Some("spiffe://trimtab/service/cart") => Ok(()),
//!         _ => Err(Status::permission_denied("only cart may do this")),
//!     }
//! }
//! ```

#[cfg(feature = "axum")]
mod axum_listener;
mod connection;
pub(crate) mod listener;
mod open_connections;

pub use self::connection::{Caller, IncomingConnection, restore_addresses};
pub use self::listener::Incoming;
