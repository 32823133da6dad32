//! The recent rate of faults of a control.

use prost::Message;
use trimtab_load::rate::clearly_exceeds;

use crate::statistics::tally::Tally;
use crate::step::{DECAY, MINUTE};

/// The rate remembers at least so many calls, however old they are.
const CALLS_MIN: f64 = 1_000.0;

#[derive(Clone, PartialEq, Message)]
pub(super) struct ControlRate {
    /// It decays with each interval.
    #[prost(message, required, tag = "1")]
    recent: Tally,
    /// The latest intervals, for as long as `recent` is like an outage in comparison with them.
    #[prost(message, required, tag = "2")]
    recovered: Tally,
    #[prost(uint32, tag = "3")]
    recovered_intervals: u32,
}

impl ControlRate {
    /// `None` before the first call.
    pub(super) fn baseline(&self) -> Option<f64> {
        self.recent.mean()
    }

    /// Adds an interval, and returns its weight. The weight is below 1 in an outage, which must not
    /// become the usual rate.
    pub(super) fn add(&mut self, interval: Tally) -> f64 {
        let most = interval.calls * outage_rate(self.recent) + 3.0;
        let weight = (most / interval.total).min(1.0);

        let decay = if self.recent.calls > CALLS_MIN {
            DECAY
        } else {
            1.0
        };
        self.recent = self.recent * decay + interval * weight;
        weight
    }

    /// Drops the faults of a long outage, a minute after its end, because they would hide a bad
    /// canary. Call it after [`Self::add`], with the same interval.
    pub(super) fn forget_outage(&mut self, interval: Tally) {
        let since = std::mem::take(&mut self.recovered) + interval;
        let intervals = std::mem::take(&mut self.recovered_intervals) + 1;

        let rate = self.baseline().unwrap_or(0.0);
        let limit = outage_rate(since);
        let has_ended =
            intervals >= MINUTE && clearly_exceeds(rate * since.calls, limit * since.calls);
        if has_ended {
            self.recent = since;
        } else if rate > limit {
            self.recovered = since;
            self.recovered_intervals = intervals;
        }
    }

    /// The rate of one interval if it is beyond chance, because an outage also hits the canary.
    /// Otherwise the usual rate.
    pub(super) fn during(&self, interval: Tally) -> Option<f64> {
        let expected = self.baseline()? * interval.calls;
        if interval.total > expected + 2.0 * (expected + 1.0).sqrt() {
            interval.mean()
        } else {
            self.baseline()
        }
    }
}

/// The rate above which a service with these usual calls has an outage.
fn outage_rate(baseline: Tally) -> f64 {
    2.0 * baseline.mean().unwrap_or(0.0) + 0.01
}
