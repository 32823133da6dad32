//! Estimates the control's normal fault rate, discounting outages.

use prost::Message;
use trimtab_load::rate::significantly_exceeds;

use crate::statistics::tally::Tally;
use crate::step::{DECAY, MINUTE};

/// Sample size above which old requests start to decay. This keeps a low-traffic service's rate
/// from depending on its last few requests.
const REQUESTS_MIN: f64 = 1_000.0;

/// Number of faults by which an interval may exceed the outage rate before it's down-weighted.
const FAULT_ALLOWANCE: f64 = 3.0;

#[derive(Clone, PartialEq, Message)]
pub(super) struct ControlRate {
    /// Exponentially weighted fault tally.
    #[prost(message, required, tag = "1")]
    recent: Tally,
    /// Tally of the latest consecutive intervals whose fault rate is so far below `recent` that
    /// `recent` probably reflects a past outage. Empty if there are no such intervals.
    #[prost(message, required, tag = "2")]
    recovered: Tally,
    /// The number of intervals in `recovered`.
    #[prost(uint32, tag = "3")]
    recovered_intervals: u32,
}

impl ControlRate {
    /// Returns the normal fault rate, or `None` before the first request.
    pub(super) fn baseline(&self) -> Option<f64> {
        self.recent.mean()
    }

    /// Records an interval and returns its weight.
    ///
    /// The weight is below 1 during an outage, to limit the effect on the normal rate.
    pub(super) fn record(&mut self, interval: Tally) -> f64 {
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

    /// Forgets a long outage one minute after it ends, so that its faults can't mask a bad canary.
    ///
    /// Call after [`Self::record`] with the same interval.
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

    /// Returns the rate to compare the canary against for this interval.
    ///
    /// This is the normal rate, unless the control exceeds it by about two standard deviations. An
    /// outage like that affects the canary too, so the interval's own rate is used instead.
    pub(super) fn rate_during(&self, interval: Tally) -> Option<f64> {
        let expected = self.baseline()? * interval.requests;
        if interval.total > expected + 2.0 * (expected + 1.0).sqrt() {
            interval.mean()
        } else {
            self.baseline()
        }
    }
}

/// Returns the fault rate that counts as an outage relative to `baseline`.
fn outage_rate(baseline: Tally) -> f64 {
    2.0 * baseline.mean().unwrap_or(0.0) + 0.01
}
