//! The recent failure rate of a control.

use trimtab_load::rate::clearly_exceeds;

use crate::step::MINUTE;

/// The baseline remembers about 60 intervals.
const DECAY: f64 = 59.0 / 60.0;

/// It also remembers at least so many calls.
const CALLS_MIN: f64 = 1_000.0;

/// Calls and failures with exponential decay.
#[derive(Clone, prost::Message)]
pub(super) struct Baseline {
    #[prost(double, tag = "1")]
    pub(super) calls: f64,
    #[prost(double, tag = "2")]
    failed: f64,
    #[prost(message, required, tag = "3")]
    recovery: Recovery,
}

/// The latest intervals, for as long as the baseline is like an outage in comparison with them.
#[derive(Clone, prost::Message)]
struct Recovery {
    #[prost(uint32, tag = "1")]
    intervals: u32,
    #[prost(double, tag = "2")]
    calls: f64,
    #[prost(double, tag = "3")]
    failed: f64,
}

impl Baseline {
    pub(super) fn rate(&self) -> f64 {
        ratio(self.failed, self.calls)
    }

    /// Adds an interval, and returns its weight. The weight is below 1 in an outage, which must not
    /// become the baseline.
    pub(super) fn add(&mut self, calls: f64, failed: f64) -> f64 {
        let usual = calls * outage_rate(self.rate()) + 3.0;
        let weight = if failed > usual { usual / failed } else { 1.0 };
        let decay = if self.calls > CALLS_MIN { DECAY } else { 1.0 };
        self.calls = self.calls * decay + calls * weight;
        self.failed = self.failed * decay + failed * weight;
        weight
    }

    /// Drops the failures of a long outage, a minute after its end. They would hide a bad canary.
    /// Call it after [`Self::add`], with the same interval. Returns whether it has dropped them.
    pub(super) fn forget_outage(&mut self, calls: f64, failed: f64) -> bool {
        let mut since = std::mem::take(&mut self.recovery);
        since.intervals += 1;
        since.calls += calls;
        since.failed += failed;
        let (rate, limit) = (self.rate(), outage_rate(ratio(since.failed, since.calls)));
        let has_ended =
            since.intervals >= MINUTE && clearly_exceeds(rate * since.calls, limit * since.calls);
        if has_ended {
            (self.calls, self.failed) = (since.calls, since.failed);
        } else if rate > limit {
            self.recovery = since;
        }
        has_ended
    }

    /// The rate of one interval if it is beyond chance, because an outage also hits the canary.
    /// Otherwise the recent rate.
    pub(super) fn rate_now(&self, calls: f64, failed: f64) -> f64 {
        let expected = self.rate() * calls;
        if failed > expected + 2.0 * (expected + 1.0).sqrt() {
            ratio(failed, calls)
        } else {
            self.rate()
        }
    }
}

/// The failure rate above which a service with this usual rate has an outage.
pub(crate) fn outage_rate(usual: f64) -> f64 {
    2.0 * usual + 0.01
}

fn ratio(part: f64, whole: f64) -> f64 {
    if whole > 0.0 { part / whole } else { 0.0 }
}
