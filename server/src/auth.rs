//! Client authentication and authorization.
//!
//! A client authenticates once per connection, and its certificate's identity is mapped to a role.
//! The result is attached to every request as a [`client_connection::ClientConnection`] and checked
//! against the permissions in [`access`]. Because a connection can outlive its certificate,
//! [`open_connections`] tracks connections so that they can be closed on renewal or revocation.

pub mod access;
pub mod client_connection;
pub(crate) mod client_hosts;
pub mod open_connections;
pub mod tls_settings;
