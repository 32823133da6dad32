//! Traffic statistics for alarms, guards, charts and rollouts.
//!
//! 1. Callers send load reports to a replica, which accumulates them in [`totals`].
//! 2. A [`poll`] collects the totals from every replica. The difference between two polls is the
//!    traffic in that period, so no request is counted twice.
//! 3. [`history`] and [`recent_history`] retain those periods.
//! 4. [`findings`] checks them for errors and high latency, [`outliers`] traces errors to an
//!    instance, and [`causes`] traces them to a dependency.
//!
//! [`scrape`] provides a second source of data: the Prometheus metrics that instances export.
//!
//! The crate is deterministic: it has no I/O or randomness, and takes the time as an argument.
//! Reports and scrapes are untrusted, so their counts are clamped and their cardinality is bounded.

pub mod causes;
pub mod dependencies;
pub mod dormancy;
pub mod findings;
mod fisher_test;
pub mod history;
pub mod load;
pub mod methods;
pub mod outliers;
pub mod poll;
pub mod rate;
pub mod recent_history;
pub mod samples;
pub mod scrape;
pub mod service_load;
pub mod service_rates;
pub mod summary;
pub mod table;
pub mod threshold;
pub mod totals;
pub mod window;
