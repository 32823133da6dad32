//! The time of a step. It passes only while callers report calls: silence is no evidence.

use prost::Message;
use trimtab_load::summary::{Summary, median};

use crate::step::{LONG_WINDOW, MINUTE};

/// An interval is silent if it has less than this part of the usual calls.
const TRAFFIC_FRACTION_MIN: f64 = 0.25;

/// A gap without calls may be chance if fewer calls than this are expected in it.
const MISSING_REQUESTS_MIN: f64 = 10.0;

/// The clock of one service.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Clock {
    /// The intervals of this step that count.
    #[prost(uint32, tag = "1")]
    pub(crate) counted: u32,
    /// The silent intervals since the last one that counted.
    #[prost(uint32, tag = "2")]
    pub(crate) idle_intervals: u32,
    /// The calls in those silent intervals.
    #[prost(uint64, tag = "3")]
    pub(crate) idle_requests: u64,
    /// The mean calls of an interval. Silence lowers it slowly, because traffic can fall for good.
    #[prost(double, tag = "4")]
    pub(crate) mean_requests: f64,
    /// The number of intervals that `mean_requests` is the mean of.
    #[prost(uint32, tag = "5")]
    weight: u32,
    /// The value of `mean_requests` at the last interval that counted.
    #[prost(double, tag = "6")]
    pub(crate) baseline_requests: f64,
    /// How many intervals the last one has counted for.
    #[prost(uint32, tag = "7")]
    pub(crate) added: u32,
    /// The counted intervals of this step that this leader has seen. Only they are in its windows.
    #[prost(uint32, tag = "8")]
    pub(crate) seen: u32,
    /// The counted intervals since the instances of the canary have been warm.
    #[prost(uint32, tag = "9")]
    pub(crate) warm: u32,
    /// All intervals since the release has first shipped.
    #[prost(uint32, tag = "10")]
    pub(crate) since_full_traffic: u32,
}

impl Clock {
    /// Creates the clock of a service that had these minutes before its rollout.
    pub(crate) fn new(before: &[Summary], interval_seconds: u32) -> Self {
        let rates = before
            .iter()
            .map(|minute| minute.failures.requests as f64 / minute.seconds);
        let baseline = median(rates);
        let baseline_requests = baseline.unwrap_or(0.0) * f64::from(interval_seconds);
        Self {
            baseline_requests,
            mean_requests: baseline_requests,
            weight: baseline.map_or(0, |_| LONG_WINDOW),
            ..Self::default()
        }
    }

    /// Whether calls are missing. A quiet service has gaps without a call all the time.
    pub(crate) fn is_missing_traffic(&self) -> bool {
        let expected = self.baseline_requests * f64::from(self.idle_intervals);
        self.idle_intervals > 0 && (expected == 0.0 || expected >= MISSING_REQUESTS_MIN)
    }

    /// Advances the clock by `added` intervals. No more intervals can count than have `elapsed` in
    /// the step. The warm time begins again at 0 whenever the canary is not warm.
    pub(crate) fn advance(&mut self, added: u32, elapsed: u32, is_warm: bool) {
        self.added = added;
        self.counted = self.counted.saturating_add(added).min(elapsed);
        self.seen = self.seen.saturating_add(added);
        self.warm = self.warm.saturating_add(added) * u32::from(is_warm);
    }

    /// Records the calls of an interval. Returns the number of intervals that they stand for.
    pub(crate) fn record(&mut self, requests: u64) -> u32 {
        self.weight = (self.weight + 1).min(60 * MINUTE);
        self.mean_requests += (requests as f64 - self.mean_requests) / f64::from(self.weight);

        if requests == 0 || (requests as f64) < TRAFFIC_FRACTION_MIN * self.mean_requests {
            self.idle_intervals = self.idle_intervals.saturating_add(1);
            self.idle_requests = self.idle_requests.saturating_add(requests);
            return 0;
        }

        // Some services get their calls in bursts. A burst counts for as many intervals as its
        // calls would usually take, but only for itself and the silent intervals of the minute
        // before it. Otherwise the step of such a service would take many times its planned time.
        let baseline = std::mem::replace(&mut self.baseline_requests, self.mean_requests);
        let covered = if baseline > 0.0 {
            (requests as f64 / baseline).round() as u32
        } else {
            1
        };
        let counted = covered.clamp(1, self.idle_intervals.min(MINUTE) + 1);

        self.idle_intervals = 0;
        self.idle_requests = 0;
        counted
    }
}
