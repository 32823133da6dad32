//! Authorisation: the client of each connection, its role, and the access that each request needs.

pub mod access;
pub mod client_connection;
pub(crate) mod own_hosts;
pub mod tls_settings;
