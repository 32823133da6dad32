//! Connections of clients: accept, TLS handshake, HTTP/2 settings and timeouts.

pub(crate) mod connection;
pub mod connection_limit;
pub(crate) mod listener;
pub(crate) mod memory_limit;
pub mod open_connections;
