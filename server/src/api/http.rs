//! The HTTP API, web console, health probes and metrics.
//!
//! API handlers translate JSON into the same messages that the gRPC services use, so both protocols
//! share validation and guards. The API and console are served on both the main port and the HTTP
//! port, while probes and metrics are only on the latter. See docs/guides/http-api.md for the user
//! guide.

pub(super) mod changes;
pub(super) mod console;
pub(super) mod events;
mod extract;
pub(crate) mod metrics;
pub(super) mod prometheus_targets;
pub(super) mod reads;
pub(super) mod rollouts;
pub(crate) mod routes;
pub mod same_origin;
pub(crate) mod server;
