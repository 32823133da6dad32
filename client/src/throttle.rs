//! Keeps the updates of one large service from taking all the time of a process.

use std::time::{Duration, Instant};

/// Shorter work needs no pause.
const WORK_MIN: Duration = Duration::from_millis(3);

/// The pause is this many times as long as the work.
const DELAY_FACTOR: u32 = 3;

const DELAY_MAX: Duration = Duration::from_millis(250);

/// The pause after work that began at `started`. A service with 20,000 instances takes tens of
/// milliseconds for each update.
pub(crate) fn throttle_delay(started: Instant) -> Option<Duration> {
    let work = started.elapsed();
    (work >= WORK_MIN).then(|| (work * DELAY_FACTOR).min(DELAY_MAX))
}
