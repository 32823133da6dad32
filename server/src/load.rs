//! The calls, failures and latencies that callers report.

pub(crate) mod canary_analysis;
pub mod cluster_load;
pub(crate) mod convert;
pub mod disruptions;
pub mod group_load;
pub mod report_limit;
pub mod reports;
mod totals;
