//! Stores the calls that callers report. Their statistics are in the crate `trimtab-load`.

pub(crate) mod convert;
pub mod disruptions;
mod drained_groups;
pub mod hang_limits;
mod poll;
pub mod report_limit;
pub mod totals;
