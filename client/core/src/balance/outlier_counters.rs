//! Per-endpoint success and failure counters for outlier detection.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use crate::outcome::Outcome;
use crate::policy::OutlierPolicy;

/// An endpoint's recent request outcomes and ejection status.
#[derive(Debug)]
pub(crate) struct OutlierCounters {
    consecutive_failures: AtomicU32,
    /// Consecutive failures that trigger an ejection, or 0 to disable the check.
    failure_limit: AtomicU32,
    /// Successes in the current interval.
    successes: AtomicU32,
    failures: AtomicU32,
    is_ejected: AtomicBool,
}

impl Default for OutlierCounters {
    fn default() -> Self {
        Self {
            consecutive_failures: AtomicU32::new(0),
            failure_limit: AtomicU32::new(OutlierPolicy::default().consecutive_failures),
            successes: AtomicU32::new(0),
            failures: AtomicU32::new(0),
            is_ejected: AtomicBool::new(false),
        }
    }
}

impl OutlierCounters {
    /// Records an outcome. Returns `true` if the endpoint just reached the consecutive failure
    /// limit.
    ///
    /// Lost connections aren't counted, because a disconnected endpoint is already out of rotation.
    pub(crate) fn record(&self, outcome: Outcome) -> bool {
        match outcome {
            Outcome::Success | Outcome::ClientError => {
                self.successes.fetch_add(1, Ordering::Relaxed);
                self.consecutive_failures.store(0, Ordering::Relaxed);
                false
            }
            Outcome::Failure | Outcome::Reset | Outcome::Superseded => {
                self.failures.fetch_add(1, Ordering::Relaxed);
                let consecutive = self.consecutive_failures.fetch_add(1, Ordering::Relaxed) + 1;
                consecutive == self.failure_limit.load(Ordering::Relaxed)
            }
            Outcome::ConnectionLost
            | Outcome::Overloaded
            | Outcome::Canceled
            | Outcome::Abandoned
            | Outcome::UploadFailed
            | Outcome::NotSent => false,
        }
    }

    pub(crate) fn is_ejected(&self) -> bool {
        self.is_ejected.load(Ordering::Relaxed)
    }

    pub(crate) fn eject(&self) {
        self.is_ejected.store(true, Ordering::Relaxed);
    }

    /// Returns the endpoint to rotation on probation: until a request succeeds, a single failure
    /// ejects it again.
    pub(crate) fn enter_half_open(&self) {
        let limit = self.failure_limit.load(Ordering::Relaxed);
        self.consecutive_failures
            .store(limit.saturating_sub(1), Ordering::Relaxed);
        self.start_interval();
        self.is_ejected.store(false, Ordering::Relaxed);
    }

    pub(crate) fn set_failure_limit(&self, failures: u32) {
        self.failure_limit.store(failures, Ordering::Relaxed);
    }

    /// Returns the number of successes in the current interval.
    pub(crate) fn successes(&self) -> u32 {
        self.successes.load(Ordering::Relaxed)
    }

    /// Returns the number of failures in the current interval.
    pub(crate) fn failures(&self) -> u32 {
        self.failures.load(Ordering::Relaxed)
    }

    pub(crate) fn start_interval(&self) {
        self.successes.store(0, Ordering::Relaxed);
        self.failures.store(0, Ordering::Relaxed);
    }

    pub(crate) fn consecutive_failures(&self) -> u32 {
        self.consecutive_failures.load(Ordering::Relaxed)
    }

    /// Returns the consecutive failure count if it has reached the limit.
    pub(crate) fn excess_failures(&self) -> Option<u32> {
        let limit = self.failure_limit.load(Ordering::Relaxed);
        let failures = self.consecutive_failures();
        (limit > 0 && failures >= limit).then_some(failures)
    }
}
