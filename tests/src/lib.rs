//! Shared test support for running registries, subprocesses, instances and traffic.
//!
//! Most tests start a registry with [`harness::Harness`], act on it, and poll for the result with
//! [`eventually::eventually`]. This crate's README lists the helpers.

#![allow(
    clippy::expect_used,
    clippy::panic,
    reason = "test helpers report failures by panicking"
)]

pub mod address;
pub mod alarms;
pub mod certificates;
pub mod checker;
pub mod cluster;
pub mod eventually;
pub mod feature_vectors;
pub mod harness;
pub mod history;
pub mod instance;
pub mod operations;
pub mod process;
pub mod proxy;
pub mod registry;
pub mod server;
pub mod simulated_caller;
pub mod source;
pub mod traffic;
pub mod watch_stream;
