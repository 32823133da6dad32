//! The parts of `trimtab-client` that do no I/O: load balancing and the watch protocol.
//!
//! Programs use `trimtab-client`, which re-exports what they need. This crate is for
//! `trimtab-client`, the simulation and benchmarks.
//!
//! It opens no sockets and starts no tasks. Time and random numbers are parameters, so one seed
//! determines a simulated run of the production code. Logs and metrics go to the facades of
//! `tracing` and `metrics`.

#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "a test may start at any time")
)]

pub mod backoff;
pub mod balance;
pub mod caller_info;
pub mod error;
pub mod explain;
pub mod load_report;
pub mod metrics;
pub mod outcome;
pub mod policy;
pub mod response_features;
mod rules;
mod serde_helpers;
pub mod sticky;
pub mod view;
pub mod watch;
