//! The test for whether one non-success rate is higher than another.
//!
//! This isn't the sequential test that rolls a canary back. Right after a step back, one release
//! has so few requests that the sequential test takes too long to notice even a dead release.

use trimtab_load::threshold::Threshold;

use super::Health;
use crate::statistics::tally::Tally;

/// How much evidence a conclusion needs.
#[derive(Clone, Copy, Debug)]
pub(super) enum Significance {
    /// Enough to keep traffic where it is.
    Weak,
    /// Enough to undo a step back, which is only checked in the few minutes after it.
    Moderate,
    /// Enough to move traffic on a comparison that's repeated throughout an incident.
    Strong,
}

/// A rate and the reference that it may exceed. Both exclude the service's normal redirects and
/// client errors, and are `None` if there was no traffic.
pub(super) struct Comparison {
    pub(super) rate: Option<f64>,
    pub(super) reference: Option<f64>,
    /// The p-value (Fisher's test) for the rate being higher.
    pub(super) p_value: f64,
}

impl Significance {
    pub(super) fn alpha(self) -> f64 {
        match self {
            Self::Weak => 0.2,
            Self::Moderate => 0.01,
            Self::Strong => 0.001,
        }
    }
}

impl Comparison {
    /// Returns whether the rate exceeds `threshold`, and is significantly above the reference.
    pub(super) fn exceeds(&self, threshold: Threshold, alpha: f64) -> bool {
        let rates = self.rate.zip(self.reference);
        rates.is_some_and(|(rate, reference)| rate > threshold.above(reference))
            && self.p_value < alpha
    }
}

impl Health {
    /// Compares two tallies of unsuccessful requests.
    pub(super) fn compare(&self, faults: Tally, reference: Tally) -> Comparison {
        Comparison {
            rate: self.abnormal_rate(faults),
            reference: self.abnormal_rate(reference),
            p_value: faults.p_value_above(reference),
        }
    }

    /// Returns the non-success rate minus the service's normal redirects and client errors.
    pub(super) fn abnormal_rate(&self, faults: Tally) -> Option<f64> {
        Some((faults.mean()? - self.state.baseline.client_fault_rate()).max(0.0))
    }
}
