//! Limits how often one stream reports its calls.

use std::time::Duration;

/// How often callers report their calls.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Number of reports that one stream may send at once. Callers with calls to many groups send
/// several each second.
const BURST_SIZE: u32 = 20;

/// Minimum time between two reports of one stream, on average.
const REFILL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub struct ReportLimit {
    /// When the reports so far were due, at the highest rate.
    due: Duration,
}

impl ReportLimit {
    /// Whether a report counts.
    pub fn allows(&mut self, now: Duration) -> bool {
        let due = self.due.max(now) + REFILL_INTERVAL;
        let is_allowed = due <= now + REFILL_INTERVAL * BURST_SIZE;
        if is_allowed {
            self.due = due;
        }
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_reports_at_most_ten_times_per_second_on_average() {
        let mut limit = ReportLimit::default();
        let mut allowed = |seconds| {
            let now = Duration::from_secs(seconds);
            (0..1_000).filter(|_| limit.allows(now)).count()
        };
        assert_eq!(allowed(5), 20);
        assert_eq!(allowed(5), 0);
        assert_eq!(allowed(6), 10);
        assert_eq!(allowed(60), 20);
    }
}
