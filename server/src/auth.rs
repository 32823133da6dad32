//! Authorisation: the client of each connection, its role, and the access that each role has.

pub mod access;
pub mod client_connection;
pub mod open_connections;
pub(crate) mod own_hosts;
pub mod tls_settings;
