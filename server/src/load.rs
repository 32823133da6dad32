//! The calls, failures and latencies that callers report.

pub mod cluster_load;
pub(crate) mod convert;
pub mod disruptions;
mod drained_groups;
pub(crate) mod faulty_instances;
pub mod group_load;
pub(crate) mod history;
pub mod release_comparison;
pub mod report_limit;
pub mod reports;
mod totals;
