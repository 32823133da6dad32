//! Adapters that expose the registry over third-party protocols: xDS, Eureka and DNS.
//!
//! Each adapter is optional and listens on its own port. It translates service views into its
//! protocol, works out which revision each caller is using, and reports that as an ack.
//!
//! Only `config` and `node` refer to specific adapters. The rest of the server sees an adapter's
//! callers only through their [`CallerKind`](crate::callers::kind::CallerKind).

pub mod dns;
pub mod eureka;
pub mod xds;
