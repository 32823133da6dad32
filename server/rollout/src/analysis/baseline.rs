//! The recent failure rate of a control.

/// The baseline remembers about 60 intervals.
const DECAY: f64 = 59.0 / 60.0;

/// It also remembers at least so many calls.
const CALLS_MIN: f64 = 1_000.0;

/// Calls and failures with exponential decay.
#[derive(Debug, Default)]
pub(super) struct Baseline {
    pub(super) calls: f64,
    pub(super) failed: f64,
}

impl Baseline {
    pub(super) fn rate(&self) -> f64 {
        ratio(self.failed, self.calls)
    }

    /// Adds an interval, and returns its weight. The weight is below 1 in an outage, which must not
    /// become the baseline.
    pub(super) fn add(&mut self, calls: f64, failed: f64) -> f64 {
        let usual = calls * (2.0 * self.rate() + 0.01) + 3.0;
        let weight = if failed > usual { usual / failed } else { 1.0 };
        let decay = if self.calls > CALLS_MIN { DECAY } else { 1.0 };
        self.calls = self.calls * decay + calls * weight;
        self.failed = self.failed * decay + failed * weight;
        weight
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

fn ratio(part: f64, whole: f64) -> f64 {
    if whole > 0.0 { part / whole } else { 0.0 }
}
