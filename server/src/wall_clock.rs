//! The wall clock, for times that are stored, sent, or shown to operators.
//!
//! Leases and Raft's timeouts do not use it, because it can jump. But some decisions compare it
//! with a stored time, such as when a drain ends that is older than this process, whether a route
//! has changed recently, and when a webhook message is too old to send.

use std::time::{SystemTime, UNIX_EPOCH};

/// Milliseconds since the Unix epoch.
pub(crate) fn now_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    since_epoch.map_or(0, |elapsed| {
        u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
    })
}
