//! Safety checks that reject risky or conflicting commands.
//!
//! Guards run when a command is applied rather than when it's proposed, so concurrent requests
//! can't race past them. That also makes them part of the state machine: changing what a guard
//! accepts requires a cluster version gate.

pub(crate) mod capacity;
mod deploy;
pub(crate) mod idempotency;
pub(crate) mod last_ready;
pub(crate) mod limits;
mod rollout;
