//! The wall clock, for timestamps that are stored, transmitted or shown to operators.
//!
//! Leases and Raft timeouts don't use it because it can jump. A few decisions do compare it with a
//! stored timestamp, such as when to end a drain that predates this process, whether a route
//! changed recently, and whether a webhook event is too old to send.

use std::time::SystemTime;

use trimtab_registry::timestamp::Timestamp;

/// Returns the current wall-clock time.
pub(crate) fn now() -> Timestamp {
    SystemTime::now().into()
}
