//! The leader's decisions about rollouts: whether a canary is bad, and when a step has passed.
//!
//! There is no clock, no I/O and no randomness. Time is counted in ticks and judged intervals.
//!
//! [`Controller`] turns the totals of all replicas into one [`Sample`] for each side and interval.
//! A [`Judge`] for each rollout passes them to one [`Analysis`] for each service, and decides on a
//! move. The registry applies the move. docs/shipping.md describes the rules for users.

mod analysis;
mod checkpoint;
mod controller;
mod judge;
mod sample;
mod sampler;
mod step;

pub use analysis::{Analysis, Wait};
pub use checkpoint::{cause_to_wire, stored_checkpoint};
pub use controller::{Controller, Decision, TICK};
pub use judge::Judge;
pub use sample::{Failures, Sample};
pub use step::{Step, interval};
