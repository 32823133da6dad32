//! Connections of clients: accept, TLS handshake, HTTP settings and timeouts.
//!
//! [`listener`] follows a connection from its socket to its end. The numbers are in
//! `admission::limits`.

pub(crate) mod bind;
pub(crate) mod connection_limit;
mod cut_off_slow_clients;
pub(crate) mod eviction_pool;
mod handshake;
mod http;
pub mod listener;
pub(crate) mod port;
mod raft_runtime;
mod socket;
