//! HTTP: probes, metrics, the API and the console. docs/guides/http-api.md describes it for users.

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
