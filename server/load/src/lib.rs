//! The statistics of the calls that callers report. Alarms, charts and rollouts all use them.
//!
//! There is no clock, no I/O and no randomness. Each replica adds reports to its [`totals`]. A
//! [`poll`] has the totals of all replicas, and the calls of a period are the difference of two.
//! [`scrape`] reads what instances count themselves.

pub mod causes;
pub mod dependencies;
pub mod findings;
mod fisher_test;
pub mod history;
pub mod load;
pub mod methods;
mod outliers;
pub mod poll;
pub mod rate;
pub mod recent_history;
pub mod samples;
pub mod scrape;
pub mod service_load;
pub mod summary;
pub mod table;
pub mod threshold;
pub mod totals;
pub mod window;
