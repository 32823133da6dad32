//! Tests of the decisions about rollouts, with the real registry and simulated calls.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    reason = "what a test sets up must succeed; clippy knows test functions only"
)]

mod cases;
mod decisions;
mod evidence;
mod leader;
mod metrics;
mod noisy_service;
mod recordings;
mod registry;
mod releases;
mod restarts;
mod simulated;
mod step_back;
mod vectors;
mod world;
