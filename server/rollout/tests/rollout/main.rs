//! Tests of the decisions about rollouts, with the real registry and simulated calls.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    reason = "what a test sets up must succeed; clippy knows test functions only"
)]

mod decisions;
mod false_rollbacks;
mod leader;
mod registry;
mod vectors;
mod world;
