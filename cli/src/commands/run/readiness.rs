//! Derives readiness from consecutive health check results. Performs no I/O.

use std::num::NonZeroU32;

/// Number of consecutive results needed to change readiness.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Thresholds {
    pub(crate) failure_threshold: NonZeroU32,
    pub(crate) success_threshold: NonZeroU32,
}

/// Tracks readiness after the first successful health check.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Readiness {
    is_ready: bool,
    /// The number of consecutive results that contradict `is_ready`.
    streak: u32,
}

impl Readiness {
    /// Returns the initial state, as of the first successful check.
    pub(crate) fn ready() -> Self {
        Self {
            is_ready: true,
            streak: 0,
        }
    }

    pub(crate) fn is_ready(self) -> bool {
        self.is_ready
    }

    /// Records a health check result and returns whether readiness changed.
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
