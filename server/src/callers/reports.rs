//! Stores callers' load reports.
//!
//! Reports are rate limited (`report_limit`), sanitized (`convert`) and added to the receiving
//! replica's in-memory `totals`. Each replica only sees its own callers, so `poll` gathers totals
//! from the whole cluster. The statistics are implemented in `trimtab-load`.

pub(crate) mod convert;
pub mod disruptions;
mod drained_groups;
pub mod hang_limits;
mod instance_totals;
mod poll;
pub mod report_limit;
pub mod totals;
