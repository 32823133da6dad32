//! A monotonic clock that all processes on this machine share.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// Returns microseconds since boot. This is the clock behind `std::time::Instant`, but the value
/// can be sent to other processes.
pub(crate) fn now() -> u64 {
    let time = clock_gettime(ClockId::Monotonic);
    u64::try_from(time.tv_sec).unwrap_or(0) * 1_000_000
        + u64::try_from(time.tv_nsec).unwrap_or(0) / 1_000
}

/// Converts a duration to microseconds.
pub(crate) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
