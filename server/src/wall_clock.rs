//! The wall clock, for times that are stored, sent, or shown to operators.
//!
//! Leases and Raft's timeouts do not use it, because it can jump. But some decisions compare it
//! with a stored time, such as when a drain ends that is older than this process, whether a route
//! has changed recently, and when a webhook message is too old to send.

use std::time::SystemTime;

use trimtab_registry::timestamp::Timestamp;

/// Returns the current wall-clock time.
pub(crate) fn now() -> Timestamp {
    SystemTime::now().into()
}
