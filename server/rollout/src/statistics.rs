//! Statistical tests that separate real regressions from noise.
//!
//! See `docs/internals/statistics.md` for why each one was chosen.

mod control_rate;
pub(crate) mod sequential_test;
pub(crate) mod sign_test;
pub(crate) mod tally;
