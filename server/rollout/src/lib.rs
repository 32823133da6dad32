//! The leader's decisions about rollouts: whether a canary is bad, and when a step has passed.
//!
//! There is no clock, no I/O and no randomness. Time is counted in ticks and judged intervals.
//!
//! [`Controller`] turns the totals of all replicas into the calls of each interval. A [`Judge`] for
//! each rollout passes them to the checks of each service (`checks.rs` has the list), and decides
//! on a move. The registry applies the move. docs/concepts/rollouts.md describes the rules for
//! users.

mod analysis;
mod check;
mod checkpoint;
mod checks;
mod clock;
mod controller;
mod figures;
mod judge;
mod metrics;
mod sample;
mod statistics;
mod step;
mod sticky_users;

pub use checkpoint::{cause_to_wire, stored_checkpoint};
pub use checks::check_names;
pub use controller::{Controller, Decision, TICK};
pub use judge::Judge;
pub use metrics::ScrapeTarget;
pub use statistics::failure_test::FailureTest;
pub use statistics::winsorizer::Faults;
pub use step::{Step, interval};
