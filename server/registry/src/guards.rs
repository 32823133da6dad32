//! Checks that refuse a command. They run in the order of the log.

pub(crate) mod capacity;
mod deploy;
pub(crate) mod idempotency;
pub(crate) mod last_ready;
pub(crate) mod limits;
mod rollout;
