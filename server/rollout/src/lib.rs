//! Canary analysis: decides whether a new release is worse, and what its rollout does next.
//!
//! The leader runs this pipeline once per *interval*, normally every 5 seconds:
//!
//! 1. [`Controller`] computes the interval's traffic from every replica's totals.
//! 2. Each rollout's [`Analyzer`] evaluates the signals in `signals.rs`, which produce
//!    [`finding`]s.
//! 3. The decision table in `moves.rs` picks the next move and gives a [`reason`].
//! 4. `messages.rs` renders the reason as text, and the move is proposed to the registry along with
//!    a checkpoint from which a new leader can resume.
//!
//! [`status`] turns a rollout and its checkpoint into what operators see.
//!
//! The crate is deterministic: it has no I/O or randomness, and never reads a clock. Durations are
//! counted in ticks and intervals.
//!
//! See `docs/concepts/canary-analysis.md` for the user-facing rules, and
//! `docs/internals/statistics.md` for the statistics behind them.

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
mod outliers;
mod queries;
pub mod reason;
mod settings;
mod sides;
mod signals;
mod statistics;
pub mod status;
mod step;
mod warm_up;

pub use analyzer::Analyzer;
pub use checkpoint::{cause_to_wire, current_checkpoint, monitors_service, stored_checkpoint};
pub use controller::{Controller, Decision, TICK};
pub use forecast::Forecast;
pub use metrics::ScrapeTarget;
pub use queries::{InvalidQuery, Queries, Query, QueryTarget, check_queries};
pub use signals::options::check_options;
pub use step::{Step, interval, short_interval_warning};
