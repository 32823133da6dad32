//! The threshold type that rollouts, alarms and guards use to compare releases.

/// How far a value may deviate from a reference value.
///
/// A value must exceed both the ratio and the margin to cross the threshold. The margin matters for
/// small values: doubling an error rate of 0.001% is harmless.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Threshold {
    /// Allowed ratio, at least 1.
    pub ratio: f64,
    /// Allowed absolute difference, in the value's unit. Never negative.
    pub margin: f64,
}

impl Threshold {
    /// Creates a threshold.
    pub const fn new(ratio: f64, margin: f64) -> Threshold {
        Threshold { ratio, margin }
    }

    /// Returns the upper limit relative to `control`.
    pub fn above(self, control: f64) -> f64 {
        (control * self.ratio).max(control + self.margin)
    }

    /// Returns the lower limit relative to `control`.
    pub fn below(self, control: f64) -> f64 {
        (control / self.ratio).min(control - self.margin)
    }

    /// Returns a threshold that is at least as lenient as both `self` and `other`.
    #[must_use]
    pub fn at_least(self, other: Threshold) -> Threshold {
        Threshold::new(self.ratio.max(other.ratio), self.margin.max(other.margin))
    }
}
