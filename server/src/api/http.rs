//! HTTP: probes, metrics, the API and the console. docs/guides/http-api.md describes it for users.

mod changes;
mod console;
mod events;
mod extract;
pub(crate) mod metrics;
mod prometheus_targets;
mod reads;
mod rollouts;
pub(crate) mod routes;
pub mod same_origin;
pub(crate) mod server;
