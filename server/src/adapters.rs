//! Serves the protocols of other systems. Each adapter has its own port, and can be left out.
//!
//! Only `config` and `node` name an adapter. The other parts know its callers by their
//! [`CallerKind`](crate::callers::kind::CallerKind).

pub mod dns;
pub mod eureka;
pub mod xds;
