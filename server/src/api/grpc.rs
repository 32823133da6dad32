//! The gRPC services.
//!
//! Most are thin wrappers around a component. The exceptions are the long-lived streams, which keep
//! per-client state: `watch_protocol` and `watch_body` serve callers, `keepalive_stream` serves
//! instances, and `sources` serves sync controllers.

pub(crate) mod cluster;
pub mod discovery;
pub(crate) mod encoded_messages;
pub(crate) mod health;
mod keepalive_stream;
pub mod peer;
pub(crate) mod reflection;
pub mod registration;
mod revoked_updates;
pub(crate) mod rollouts;
pub(crate) mod routing;
pub(crate) mod sources;
mod watch_body;
pub mod watch_protocol;
