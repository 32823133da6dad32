//! Estimates the control's normal fault rate, discounting outages.

use prost::Message;
use trimtab_load::rate::significantly_exceeds;

use crate::statistics::tally::Tally;
use crate::step::{DECAY, MINUTE};

/// Older requests only start to lose weight once the sample has more than this many requests. This
/// keeps a low-traffic service's rate from depending on its last few requests.
const REQUESTS_MIN: f64 = 1_000.0;

/// An interval's weight is only reduced if it has this many more faults than `outage_rate` allows.
const FAULT_ALLOWANCE: f64 = 3.0;

#[derive(Clone, PartialEq, Message)]
pub(super) struct ControlRate {
    /// Exponentially weighted fault tally.
    #[prost(message, required, tag = "1")]
    recent: Tally,
    /// Faults since the control appeared to recover from an outage. This covers the latest run of
    /// intervals with a fault rate far below the rate in `recent`, and is empty if there is no such
    /// run.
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
    /// This is usually the control's normal rate. If the control's faults are about two standard
    /// deviations above normal, an outage is probably affecting the canary too. In that case, the
    /// control's rate in this interval is used instead.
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
