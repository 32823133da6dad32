//! Authorisation: the client of each connection, its role, and the access that each role has.

pub mod access;
pub mod client_connection;
pub(crate) mod client_hosts;
pub mod open_connections;
pub mod tls_settings;
