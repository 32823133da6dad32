//! Code that tests share: registries, programs, calls, and waiting for a condition. The README.md
//! of this crate lists the helpers.

#![allow(
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails by panicking, and so does what sets it up"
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
