//! The step timer. It only advances while there is traffic, since idle time provides no evidence.

use prost::Message;
use trimtab_load::summary::{Summary, median};

use crate::step::{INTERVALS_PER_MINUTE, LONG_WINDOW};

/// Fraction of normal traffic below which an interval counts as idle.
const TRAFFIC_FRACTION_MIN: f64 = 0.25;

/// Traffic is considered to have stopped once a gap would normally have contained this many
/// requests. Shorter gaps can happen by chance.
const MISSING_REQUESTS_MIN: f64 = 10.0;

/// The moving average of requests covers about an hour.
const AVERAGED_INTERVALS_MAX: u32 = 60 * INTERVALS_PER_MINUTE;

/// One service's step timer.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Clock {
    /// Intervals counted toward this step's duration.
    #[prost(uint32, tag = "1")]
    pub(crate) counted_intervals: u32,
    /// Consecutive idle intervals.
    #[prost(uint32, tag = "2")]
    pub(crate) idle_intervals: u32,
    /// Requests received during those idle intervals.
    #[prost(uint64, tag = "3")]
    pub(crate) idle_requests: u64,
    /// Moving average of requests per interval. It includes idle intervals, so it slowly adapts to
    /// a permanent drop in traffic.
    #[prost(double, tag = "4")]
    pub(crate) mean_requests: f64,
    /// Number of intervals averaged in `mean_requests`.
    #[prost(uint32, tag = "5")]
    averaged_intervals: u32,
    /// `mean_requests` as of the last non-idle interval.
    #[prost(double, tag = "6")]
    pub(crate) baseline_requests: f64,
    /// How far the latest interval advanced the timer: 0 if idle, and more than 1 after a burst.
    #[prost(uint32, tag = "7")]
    pub(crate) added_intervals: u32,
    /// Counted intervals that the current leader observed. The sliding windows contain no data
    /// from earlier leaders.
    #[prost(uint32, tag = "8")]
    pub(crate) observed_intervals: u32,
    /// Counted intervals since the canary warmed up.
    #[prost(uint32, tag = "9")]
    pub(crate) warm_intervals: u32,
    /// Intervals since the release first shipped, including idle ones.
    #[prost(uint32, tag = "10")]
    pub(crate) intervals_since_shipping: u32,
}

impl Clock {
    /// Creates a timer, taking the normal traffic level from the per-minute `history`.
    pub(crate) fn new(history: &[Summary], interval_seconds: u32) -> Self {
        let rates = history
            .iter()
            .map(|minute| minute.failures.requests as f64 / minute.seconds);
        let median_rate = median(rates);
        let baseline_requests = median_rate.unwrap_or(0.0) * f64::from(interval_seconds);
        Self {
            baseline_requests,
            mean_requests: baseline_requests,
            averaged_intervals: if median_rate.is_some() {
                LONG_WINDOW
            } else {
                0
            },
            ..Self::default()
        }
    }

    /// Returns whether traffic has stopped, as opposed to a normal gap at a low request rate.
    pub(crate) fn is_missing_traffic(&self) -> bool {
        let expected_requests = self.baseline_requests * f64::from(self.idle_intervals);
        self.idle_intervals > 0
            && (expected_requests == 0.0 || expected_requests >= MISSING_REQUESTS_MIN)
    }

    /// Advances the timer by the result of [`Self::record`].
    ///
    /// The timer never runs ahead of `elapsed_intervals`, the step's age including idle intervals.
    /// The warm-up count restarts whenever the canary isn't warm.
    pub(crate) fn advance(&mut self, added_intervals: u32, elapsed_intervals: u32, is_warm: bool) {
        self.added_intervals = added_intervals;
        self.counted_intervals = self
            .counted_intervals
            .saturating_add(added_intervals)
            .min(elapsed_intervals);
        self.observed_intervals = self.observed_intervals.saturating_add(added_intervals);
        self.warm_intervals = if is_warm {
            self.warm_intervals.saturating_add(added_intervals)
        } else {
            0
        };
    }

    /// Records an interval's request count, and returns how far to advance the timer.
    pub(crate) fn record(&mut self, requests: u64) -> u32 {
        self.averaged_intervals = (self.averaged_intervals + 1).min(AVERAGED_INTERVALS_MAX);
        self.mean_requests +=
            (requests as f64 - self.mean_requests) / f64::from(self.averaged_intervals);

        let is_idle =
            requests == 0 || (requests as f64) < TRAFFIC_FRACTION_MIN * self.mean_requests;
        if is_idle {
            self.idle_intervals = self.idle_intervals.saturating_add(1);
            self.idle_requests = self.idle_requests.saturating_add(requests);
            return 0;
        }

        // A burst of requests can make up for the idle intervals just before it. Advance the timer
        // by the number of intervals that this many requests would normally take, recovering at
        // most a minute of idle time. Otherwise, steps on a bursty service would take many times
        // longer than planned.
        let previous_baseline = std::mem::replace(&mut self.baseline_requests, self.mean_requests);
        let covered_intervals = if previous_baseline > 0.0 {
            (requests as f64 / previous_baseline).round() as u32
        } else {
            1
        };
        let added_intervals =
            covered_intervals.clamp(1, self.idle_intervals.min(INTERVALS_PER_MINUTE) + 1);

        self.idle_intervals = 0;
        self.idle_requests = 0;
        added_intervals
    }
}
