//! Tests how callers handle instances that crash, hang, reset connections, slow down or return
//! errors. These tests use a real registry.

#![allow(missing_docs, unreachable_pub)]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout
)]

mod canary;
mod connections;
mod deadlines;
mod fault_proxy;
mod instance;
mod outliers;
mod resilience;
mod telemetry;
