//! The one comparison of a release with another one. Rollouts, alarms and guards all use it.

/// How far a value may be from the value that it is compared with.
///
/// The ratio suits large values. The margin suits small ones: twice a failure rate of 0.001 % is
/// no harm. A value is beyond the threshold only if it exceeds both.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Threshold {
    /// The factor, at least 1.
    pub ratio: f64,
    /// The difference, in the unit of the value. It is at least 0.
    pub margin: f64,
}

impl Threshold {
    /// Creates a threshold.
    pub const fn new(ratio: f64, margin: f64) -> Threshold {
        Threshold { ratio, margin }
    }

    /// The highest value that passes, for a value that must not rise.
    pub fn above(self, control: f64) -> f64 {
        (control * self.ratio).max(control + self.margin)
    }

    /// The lowest value that passes, for a value that must not fall.
    pub fn below(self, control: f64) -> f64 {
        (control / self.ratio).min(control - self.margin)
    }

    /// The threshold that passes each value that one of the two passes.
    #[must_use]
    pub fn at_least(self, other: Threshold) -> Threshold {
        Threshold::new(self.ratio.max(other.ratio), self.margin.max(other.margin))
    }
}
