//! Authorisation: the client of each connection, its role, and the access that each request needs.

pub mod access;
pub mod client_connection;
pub(crate) mod client_memory;
pub mod gate;
pub(crate) mod identity_limits;
pub mod open_connections;
pub(crate) mod own_hosts;
pub(crate) mod read_queue;
pub mod tls_settings;
