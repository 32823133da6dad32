//! Tracks write-ahead log sync latency.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus_client::metrics::histogram::Histogram;

use crate::latency_histogram;

/// Sync latency at which a leader risks losing leadership.
const SLOW_THRESHOLD: Duration = Duration::from_millis(500);

/// Number of slow syncs within [`WINDOW`] before the disk is considered slow. A single one could
/// just be a process pause.
const SLOW_SYNCS: usize = 3;
const WINDOW: Duration = Duration::from_secs(60);

/// Sync latencies, recorded by the Raft thread and read by others.
#[derive(Debug)]
pub(crate) struct SyncTimes {
    histogram: Histogram,
    /// The most recent slow syncs, newest first.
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

    /// Returns the latency histogram, in seconds.
    pub(crate) fn histogram(&self) -> Histogram {
        self.histogram.clone()
    }

    /// Returns the worst recent sync latency if the disk is considered slow.
    pub(crate) fn worst_latency_if_slow(&self, now: Instant) -> Option<Duration> {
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
            assert_eq!(times.worst_latency_if_slow(now), None);
            times.record(now, duration);
        }
        assert_eq!(times.worst_latency_if_slow(now), Some(4 * SLOW_THRESHOLD));
        assert_eq!(times.worst_latency_if_slow(now + WINDOW), None);
    }
}
