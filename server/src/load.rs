//! The calls, failures and latencies that callers report.

pub(crate) mod canary_analysis;
pub(crate) mod convert;
pub mod group_load;
pub mod reports;
