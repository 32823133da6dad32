//! The connections that an [`Instance`](crate::Instance) accepts.
//!
//! With TLS, callers must prove an identity. The instance can read it, to decide which callers may
//! do what:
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

pub use self::connection::{Caller, IncomingConnection};
pub use self::listener::Incoming;
