//! Envoy's statistics of calls: by method and status, with latency and bytes.
//!
//! Access loggers count each request when it ends. The OTLP sink exports the differences each
//! second, to any replica. A change of the loggers would drain the listener. So they export raw
//! codes, and the replica classifies them.

pub mod config;
pub(super) mod reader;
