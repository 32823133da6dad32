//! Converts elapsed time into Raft ticks, dropping missed ticks.

use std::time::{Duration, Instant};

/// Maximum number of ticks per round. If all the ticks missed during a long pause fired together,
/// the replica would conclude that the leader is gone before processing its queued messages.
const TICK_BURST_MAX: u32 = 2;

#[derive(Debug)]
pub(super) struct Ticker {
    interval: Duration,
    next: Instant,
}

impl Ticker {
    /// Creates a ticker that fires every `interval`, starting from `now`.
    pub(super) fn new(interval: Duration, now: Instant) -> Self {
        Self {
            interval,
            next: now.checked_add(interval).unwrap_or(now),
        }
    }

    pub(super) fn time_until_next_tick(&self, now: Instant) -> Duration {
        self.next.saturating_duration_since(now)
    }

    /// Returns the number of ticks since the last call, dropping any beyond [`TICK_BURST_MAX`].
    pub(super) fn take_due(&mut self, now: Instant) -> u32 {
        let mut due = 0;
        while self.next <= now && due < TICK_BURST_MAX {
            due += 1;
            self.next = self.next.checked_add(self.interval).unwrap_or(now);
        }

        if self.next <= now {
            self.next = now.checked_add(self.interval).unwrap_or(now);
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_pause_counts_as_two_ticks() {
        let start = Instant::now();
        let tick = Duration::from_millis(50);
        let mut ticker = Ticker::new(tick, start);
        assert_eq!(ticker.take_due(start), 0);
        assert_eq!(ticker.time_until_next_tick(start), tick);
        assert_eq!(ticker.take_due(start + tick), 1);
        assert_eq!(ticker.take_due(start + tick), 0);
        assert_eq!(ticker.take_due(start + tick * 3), 2);
        let later = start + Duration::from_secs(3600);
        assert_eq!(ticker.take_due(later), TICK_BURST_MAX);
        assert_eq!(ticker.take_due(later), 0);
        assert_eq!(ticker.time_until_next_tick(later), tick);
        assert_eq!(ticker.take_due(later + tick), 1);
    }
}
