//! Estimates the control's normal fault rate, discounting outages.

use prost::Message;
use trimtab_load::rate::significantly_exceeds;

use crate::statistics::tally::Tally;
use crate::step::{DECAY, INTERVALS_PER_MINUTE};

/// Older requests only start to lose weight once the sample has more than this many requests. This
/// keeps a low-traffic service's rate from depending on its last few requests.
const DECAY_AFTER_REQUESTS: f64 = 1_000.0;

/// An interval's weight is only reduced if it has this many more faults than `outage_rate` allows.
const FAULT_ALLOWANCE: f64 = 3.0;

/// An outage is a fault rate above this multiple of the normal rate, plus [`OUTAGE_MARGIN`].
const OUTAGE_RATIO: f64 = 2.0;
const OUTAGE_MARGIN: f64 = 0.01;

#[derive(Clone, PartialEq, Message)]
pub(super) struct ControlRate {
    /// Exponentially weighted fault tally.
    #[prost(message, required, tag = "1")]
    recent: Tally,
    /// Faults since the control appeared to recover from an outage. This covers the latest run of
    /// intervals with a fault rate far below the rate in `recent`, and is empty if there is no such
    /// run.
    #[prost(message, required, tag = "2")]
    since_recovery: Tally,
    /// The number of intervals in `since_recovery`.
    #[prost(uint32, tag = "3")]
    intervals_since_recovery: u32,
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

        let decay = if self.recent.requests > DECAY_AFTER_REQUESTS {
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
        let since_recovery = std::mem::take(&mut self.since_recovery) + interval;
        let intervals = std::mem::take(&mut self.intervals_since_recovery) + 1;

        let rate = self.baseline().unwrap_or(0.0);
        let limit = outage_rate(since_recovery);
        let has_ended = intervals >= INTERVALS_PER_MINUTE
            && significantly_exceeds(
                rate * since_recovery.requests,
                limit * since_recovery.requests,
            );
        if has_ended {
            self.recent = since_recovery;
        } else if rate > limit {
            self.since_recovery = since_recovery;
            self.intervals_since_recovery = intervals;
        }
    }

    /// Returns the rate to compare the canary against for this interval.
    ///
    /// This is usually the control's normal rate. If the control's faults are about two standard
    /// deviations above normal, an outage is probably affecting the canary too. In that case, the
    /// control's rate in this interval is used instead.
    pub(super) fn rate_during(&self, interval: Tally) -> Option<f64> {
        let expected_faults = self.baseline()? * interval.requests;
        if interval.total > expected_faults + 2.0 * (expected_faults + 1.0).sqrt() {
            interval.mean()
        } else {
            self.baseline()
        }
    }
}

/// Returns the fault rate that counts as an outage relative to `baseline`.
fn outage_rate(baseline: Tally) -> f64 {
    OUTAGE_RATIO * baseline.mean().unwrap_or(0.0) + OUTAGE_MARGIN
}
