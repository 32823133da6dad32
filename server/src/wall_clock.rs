//! The wall clock, for timestamps that are stored, transmitted or shown to operators.
//!
//! The wall clock can jump, so leases and Raft timeouts don't use it. A few decisions do compare
//! the wall clock with a stored timestamp, for example:
//!
//! - when to end a drain that began before this process started
//! - whether a route changed recently
//! - whether a webhook event is too old to send

use std::time::SystemTime;

use trimtab_registry::timestamp::Timestamp;

/// Returns the current wall-clock time.
pub(crate) fn now() -> Timestamp {
    SystemTime::now().into()
}
