//! The gRPC services, one file each.

pub(crate) mod cluster;
pub mod discovery;
pub(crate) mod encoded_messages;
pub(crate) mod health;
mod keepalive_stream;
mod lease_cache;
pub mod peer;
pub(crate) mod reflection;
pub mod registration;
mod revoked_updates;
pub(crate) mod rollouts;
pub(crate) mod routing;
pub(crate) mod sources;
mod watch_body;
pub mod watch_protocol;
