//! Decides from checks whether a program counts as ready. Does no I/O.

use std::num::NonZeroU32;

/// The number of consecutive checks that change the readiness.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Thresholds {
    pub(crate) failure_threshold: NonZeroU32,
    pub(crate) success_threshold: NonZeroU32,
}

/// The readiness of a program whose check has passed at least once.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Readiness {
    is_ready: bool,
    /// The number of consecutive results that contradict `is_ready`.
    streak: u32,
}

impl Readiness {
    /// Returns the readiness after the first passed check.
    pub(crate) fn ready() -> Self {
        Self {
            is_ready: true,
            streak: 0,
        }
    }

    pub(crate) fn is_ready(self) -> bool {
        self.is_ready
    }

    /// Counts a result. Returns whether it changed the readiness.
    pub(crate) fn record(&mut self, passed: bool, thresholds: Thresholds) -> bool {
        if passed == self.is_ready {
            self.streak = 0;
            return false;
        }

        self.streak += 1;
        let threshold = if self.is_ready {
            thresholds.failure_threshold
        } else {
            thresholds.success_threshold
        };
        let changed = self.streak >= threshold.get();
        if changed {
            self.is_ready = passed;
            self.streak = 0;
        }
        changed
    }
}
