//! The statistical tests that tell a worse release from chance. docs/internals/statistics.md explains
//! why each one was chosen.

mod control_rate;
pub(crate) mod outliers;
pub(crate) mod sequential_test;
pub(crate) mod sign_test;
pub(crate) mod tally;
