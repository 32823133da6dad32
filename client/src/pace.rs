//! Keeps the updates of one large service from taking all the time of a process.

use std::time::{Duration, Instant};

/// Shorter work needs no pause.
const WORK_MIN: Duration = Duration::from_millis(3);

/// The pause is this many times as long as the work.
const PAUSE_PER_WORK: u32 = 3;

const PAUSE_MAX: Duration = Duration::from_millis(250);

/// The pause after work that began at `began`. A service with 20,000 instances takes tens of
/// milliseconds for each update.
pub(crate) fn pause_after(began: Instant) -> Option<Duration> {
    let work = began.elapsed();
    (work >= WORK_MIN).then(|| (work * PAUSE_PER_WORK).min(PAUSE_MAX))
}
