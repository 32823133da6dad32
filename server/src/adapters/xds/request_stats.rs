//! Envoy request statistics: counts, latency and response size by method and status.
//!
//! Access loggers count each request as it completes, and an OTLP sink exports the deltas to any
//! replica once per second. Reconfiguring the loggers would drain the listener, so they export raw
//! status codes and leave classification to the replica.

pub mod config;
pub(super) mod reader;
