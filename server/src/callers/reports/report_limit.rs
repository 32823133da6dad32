//! Per-stream rate limiting for load reports.
//!
//! Times such as `now` are measured from replica startup.

use std::time::Duration;

/// How often callers send load reports.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum burst of reports. Callers that use many groups send several each second.
const BURST_SIZE: u32 = 20;

/// Minimum average interval between a stream's reports.
const REFILL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub struct ReportLimit {
    /// When the full burst allowance will be available again.
    refilled_at: Duration,
}

impl ReportLimit {
    /// Returns whether a report is within the limit, and counts it if so.
    pub fn try_acquire(&mut self, now: Duration) -> bool {
        let refilled_at = self.refilled_at.max(now) + REFILL_INTERVAL;
        let is_allowed = refilled_at <= now + REFILL_INTERVAL * BURST_SIZE;
        if is_allowed {
            self.refilled_at = refilled_at;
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
            (0..1_000).filter(|_| limit.try_acquire(now)).count()
        };
        assert_eq!(allowed(5), 20);
        assert_eq!(allowed(5), 0);
        assert_eq!(allowed(6), 10);
        assert_eq!(allowed(60), 20);
    }
}
