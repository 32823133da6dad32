//! Checks that refuse a command. They run in the order of the log.

pub(crate) mod capacity;
mod deploy;
pub(crate) mod last_ready;
pub(crate) mod repeated_requests;
mod rollout;
pub(crate) mod room;
