//! Connections of clients: accept, TLS handshake, HTTP settings and timeouts.
//!
//! [`listener`] follows a connection from its socket to its end. The numbers are in
//! `admission::limits`.

pub(crate) mod connection_limit;
pub(crate) mod eviction_pool;
mod handshake;
mod http;
pub mod listener;
pub(crate) mod port;
mod raft_runtime;
mod slow_clients;
mod socket;
