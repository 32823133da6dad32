//! The times that records of the log take to be written and synced.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus_client::metrics::histogram::Histogram;

use crate::latency_histogram;

/// A leader whose sync takes this long can lose its leadership.
const SLOW_THRESHOLD: Duration = Duration::from_millis(500);

/// A disk is slow after this number of slow syncs within [`WINDOW`]. One can be a pause of the
/// process.
const SLOW_SYNCS: usize = 3;
const WINDOW: Duration = Duration::from_secs(60);

/// The Raft thread records the times, and other threads read them.
#[derive(Debug)]
pub(crate) struct SyncTimes {
    histogram: Histogram,
    /// The last slow syncs, the newest first.
    slow: Mutex<VecDeque<SlowSync>>,
}

#[derive(Debug)]
struct SlowSync {
    ended_at: Instant,
    duration: Duration,
}

impl SyncTimes {
    pub(super) fn new() -> Self {
        Self {
            histogram: latency_histogram::new(),
            slow: Mutex::default(),
        }
    }

    pub(super) fn record(&self, now: Instant, duration: Duration) {
        self.histogram.observe(duration.as_secs_f64());
        if duration >= SLOW_THRESHOLD {
            let mut slow = self.slow.lock();
            slow.push_front(SlowSync {
                ended_at: now,
                duration,
            });
            slow.truncate(SLOW_SYNCS);
        }
    }

    /// All times, in seconds.
    pub(crate) fn histogram(&self) -> Histogram {
        self.histogram.clone()
    }

    /// The longest of the last slow syncs, if the disk is slow.
    pub(crate) fn slowness(&self, now: Instant) -> Option<Duration> {
        let slow = self.slow.lock();
        let oldest = slow.get(SLOW_SYNCS - 1)?;
        if now.saturating_duration_since(oldest.ended_at) >= WINDOW {
            return None;
        }
        slow.iter().map(|sync| sync.duration).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_is_slow_for_a_minute_after_three_slow_syncs() {
        let (times, now) = (SyncTimes::new(), Instant::now());
        for duration in [
            SLOW_THRESHOLD,
            SLOW_THRESHOLD / 2,
            4 * SLOW_THRESHOLD,
            SLOW_THRESHOLD,
        ] {
            assert_eq!(times.slowness(now), None);
            times.record(now, duration);
        }
        assert_eq!(times.slowness(now), Some(4 * SLOW_THRESHOLD));
        assert_eq!(times.slowness(now + WINDOW), None);
    }
}
