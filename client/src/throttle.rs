//! Keeps a large service's updates from monopolizing the CPU.

use std::time::{Duration, Instant};

/// Work that finishes faster than this isn't throttled.
const WORK_MIN: Duration = Duration::from_millis(3);

/// Ratio of sleep time to work time.
const DELAY_FACTOR: u32 = 3;

const DELAY_MAX: Duration = Duration::from_millis(250);

/// Returns how long to sleep after work that began at `started`, or `None` if the work was quick.
///
/// Sleeping limits the CPU time spent on updates, each of which takes tens of milliseconds for a
/// service with 20,000 instances.
pub(crate) fn throttle_delay(started: Instant) -> Option<Duration> {
    let work = started.elapsed();
    (work >= WORK_MIN).then(|| (work * DELAY_FACTOR).min(DELAY_MAX))
}
