//! The sans-I/O core of `trimtab-client`: load balancing and the watch protocol.
//!
//! Applications should depend on `trimtab-client`, which re-exports the types they need. This crate
//! exists so that the client, the simulation and the benchmarks can share the same logic.
//!
//! [`watch`] turns messages from the registry into a [`view::View`] of each service, and
//! [`balance`] uses that view to pick an endpoint for each request. [`load_report`] aggregates the
//! outcomes, which go back to the registry on the watch stream.
//!
//! Nothing here opens a socket or spawns a task. Time and randomness are passed in, so a simulation
//! of the production code is reproducible from one seed. Logs and metrics use the `tracing` and
//! `metrics` facades.

#![cfg_attr(
    test,
    allow(
        clippy::disallowed_methods,
        reason = "tests need an arbitrary start time"
    )
)]

pub mod backoff;
pub mod balance;
pub mod caller_info;
pub mod error;
#[warn(clippy::exhaustive_enums, clippy::exhaustive_structs)]
pub mod explain;
pub mod load_report;
pub mod metrics;
pub mod outcome;
#[warn(clippy::exhaustive_enums, clippy::exhaustive_structs)]
pub mod policy;
pub mod response_features;
mod rules;
pub mod sticky;
pub mod view;
pub mod watch;
