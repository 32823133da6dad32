//! The leader's decisions about rollouts: whether a canary is worse, and what the rollout does.
//!
//! There is no clock, no I/O and no randomness. Time is counted in ticks and judged intervals.
//!
//! [`Controller`] turns the totals of all replicas into the calls of each interval. A [`Analyzer`] for
//! each rollout compares them by the table of signals in `signals.rs`, and looks the answers up in
//! the table of moves in `moves.rs`. The registry applies the move. Signals return typed
//! [`finding`]s and the table a typed [`reason`], which `messages.rs` turns into messages.
//!
//! docs/concepts/canary-analysis.md describes the rules for users, and docs/internals/statistics.md the
//! statistics.

mod analysis;
mod analyzer;
mod assessment;
mod checkpoint;
mod clock;
mod controller;
pub mod finding;
mod forecast;
mod health;
mod interval;
mod messages;
mod metrics;
mod moves;
mod queries;
pub mod reason;
mod settings;
mod sides;
mod signals;
mod statistics;
mod step;
mod warm_up;

pub use analyzer::Analyzer;
pub use checkpoint::{cause_to_wire, is_for_current_step, monitors_service, stored_checkpoint};
pub use controller::{Controller, Decision, TICK};
pub use forecast::Forecast;
pub use metrics::ScrapeTarget;
pub use queries::{InvalidQuery, Queries, Query, QueryTarget, check_queries};
pub use signals::options::{check_options, signal_rules};
pub use step::{Step, interval, short_interval_warning};
