//! Envoy request statistics: counts, latency and response size by method and status.
//!
//! Envoy's access loggers count each request as it completes. Once per second, an OTLP sink exports
//! the deltas to any replica.
//!
//! The loggers export raw status codes, and the replica classifies them. This avoids having to
//! reconfigure the loggers, which would drain Envoy's listener.

pub mod config;
pub(super) mod reader;
