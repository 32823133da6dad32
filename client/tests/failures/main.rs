//! Callers with a real registry, and instances that end, hang, reset connections, are slow, or
//! return errors.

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
