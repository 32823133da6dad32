//! Tests of the decisions about rollouts, with the real registry and simulated calls.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    reason = "what a test sets up must succeed; clippy knows test functions only"
)]
#![allow(
    clippy::print_stdout,
    reason = "with --nocapture, the simulations print their times"
)]

mod bake;
mod cases;
mod decisions;
mod dependencies;
mod deploys;
mod evidence;
mod findings;
mod generated;
mod guarantees;
mod leader;
mod metrics;
mod noisy_service;
mod queries;
mod recorded_requests;
mod recordings;
mod registry;
mod releases;
mod responses;
mod restarts;
mod run;
mod simulated;
mod step_back;
mod thresholds;
mod world;
