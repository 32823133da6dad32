//! The statistical tests that checks use.

pub(crate) mod baseline;
pub(crate) mod failure_test;
pub(crate) mod fisher_test;
pub(crate) mod instance_faults;
pub(crate) mod method_means;
pub(crate) mod sign_test;
pub(crate) mod winsorizer;
