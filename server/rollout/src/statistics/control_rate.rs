//! The recent rate of faults of a control.

use prost::Message;
use trimtab_load::rate::significantly_exceeds;

use crate::statistics::tally::Tally;
use crate::step::{DECAY, MINUTE};

/// Old calls decay only while the rate is based on more than this many calls. So the rate of a
/// quiet service does not rest on its last few calls.
const REQUESTS_MIN: f64 = 1_000.0;

/// An interval may exceed the rate of an outage by this many faults and keep its full weight.
const FAULT_ALLOWANCE: f64 = 3.0;

#[derive(Clone, PartialEq, Message)]
pub(super) struct ControlRate {
    /// The control's faults and calls. Older intervals have less weight.
    #[prost(message, required, tag = "1")]
    recent: Tally,
    /// The sum of the latest intervals, if their rate is so low that `recent` looks like an outage
    /// in comparison. Otherwise the sum is empty.
    #[prost(message, required, tag = "2")]
    recovered: Tally,
    /// The number of intervals in `recovered`.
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
        let faults_max = interval.requests * outage_rate(self.recent) + FAULT_ALLOWANCE;
        let weight = (faults_max / interval.total).min(1.0);

        let decay = if self.recent.requests > REQUESTS_MIN {
            DECAY
        } else {
            1.0
        };
        self.recent = self.recent * decay + interval * weight;
        weight
    }

    /// Drops the faults of a long outage, a minute after its end, because they would hide a bad
    /// canary. Call it after [`Self::add`], with the same interval.
    pub(super) fn discard_outage(&mut self, interval: Tally) {
        let recovered = std::mem::take(&mut self.recovered) + interval;
        let intervals = std::mem::take(&mut self.recovered_intervals) + 1;

        let rate = self.baseline().unwrap_or(0.0);
        let limit = outage_rate(recovered);
        let has_ended = intervals >= MINUTE
            && significantly_exceeds(rate * recovered.requests, limit * recovered.requests);
        if has_ended {
            self.recent = recovered;
        } else if rate > limit {
            self.recovered = recovered;
            self.recovered_intervals = intervals;
        }
    }

    /// The rate with which the canary is compared in this interval. That is the usual rate, unless
    /// the control has more faults in the interval than chance explains (about two standard
    /// deviations). Such an outage also hits the canary, so the interval's own rate is used then.
    pub(super) fn during(&self, interval: Tally) -> Option<f64> {
        let expected = self.baseline()? * interval.requests;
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
