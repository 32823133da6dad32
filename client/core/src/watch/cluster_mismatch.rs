//! Decides when to switch to a registry with a different cluster ID.
//!
//! An unexpected cluster ID means either that the registry was replaced, or that one replica lost
//! its data and bootstrapped a new cluster. To tell these apart, the client first looks for the
//! original cluster at its other endpoints.

use std::time::{Duration, Instant};

use crate::watch::search::min_search_time;

/// How long callers look for the original cluster before switching.
pub const CALLER_SEARCH_TIMEOUT: Duration = Duration::from_secs(10);

/// How long instances look for the original cluster before switching.
///
/// This is shorter than the callers' timeout, so that instances have registered with the new
/// cluster by the time callers arrive.
pub const INSTANCE_SEARCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Tracks which endpoints respond with an unexpected cluster ID.
#[derive(Debug)]
pub struct MismatchTracker {
    /// How long to look for the original cluster after the first mismatch.
    search_timeout: Duration,
    /// Whether each endpoint's latest response came from a different cluster.
    mismatched: Vec<bool>,
    /// When the first mismatch was seen.
    first_mismatch_at: Option<Instant>,
}

impl MismatchTracker {
    /// Creates a tracker for the given number of endpoints. `search_timeout` limits how long to
    /// look for the original cluster.
    pub fn new(endpoint_count: usize, search_timeout: Duration) -> Self {
        Self {
            search_timeout,
            mismatched: vec![false; endpoint_count],
            first_mismatch_at: None,
        }
    }

    /// Records that the endpoint at `position` belongs to a different cluster.
    pub fn record_mismatch(&mut self, position: usize, now: Instant) {
        self.first_mismatch_at.get_or_insert(now);
        if let Some(mismatched) = self.mismatched.get_mut(position) {
            *mismatched = true;
        }
    }

    /// Records that the endpoint at `position` didn't respond. An unreachable endpoint isn't a
    /// mismatch, because it may still belong to the original cluster.
    pub fn record_unreachable(&mut self, position: usize) {
        if let Some(mismatched) = self.mismatched.get_mut(position) {
            *mismatched = false;
        }
    }

    /// Records a response from the original cluster, which ends the search.
    pub fn record_match(&mut self) {
        self.first_mismatch_at = None;
        self.mismatched.fill(false);
    }

    /// Returns the index of an endpoint whose latest response came from a different cluster.
    pub fn first_mismatched_endpoint(&self) -> Option<usize> {
        self.mismatched.iter().position(|mismatched| *mismatched)
    }

    /// Returns `true` if the search is over and a different cluster may be used.
    pub fn can_switch(&self, now: Instant) -> bool {
        let Some(first_mismatch_at) = self.first_mismatch_at else {
            return false;
        };

        // If every endpoint reports a different cluster, the original is gone and the search can
        // end early. An unreachable endpoint could still belong to the original.
        let all_mismatched = self.mismatched.iter().all(|mismatched| *mismatched);
        let elapsed = now.saturating_duration_since(first_mismatch_at);
        (all_mismatched && elapsed >= min_search_time(self.mismatched.len()))
            || elapsed >= self.search_timeout
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn switches_immediately_if_every_endpoint_mismatches() {
        let now = Instant::now();
        let mut tracker = MismatchTracker::new(3, CALLER_SEARCH_TIMEOUT);
        for position in 0..3 {
            assert!(!tracker.can_switch(now));
            tracker.record_mismatch(position, now);
        }
        assert!(tracker.can_switch(now));
    }

    #[test]
    fn retries_a_single_endpoint_before_switching() {
        let now = Instant::now();
        let mut tracker = MismatchTracker::new(1, CALLER_SEARCH_TIMEOUT);
        tracker.record_mismatch(0, now);
        assert!(!tracker.can_switch(now));
        assert!(tracker.can_switch(now + SECOND));
    }

    #[test]
    fn waits_for_the_timeout_if_an_endpoint_is_unreachable() {
        let now = Instant::now();
        let mut tracker = MismatchTracker::new(2, CALLER_SEARCH_TIMEOUT);
        tracker.record_mismatch(0, now);
        tracker.record_unreachable(1);
        tracker.record_mismatch(0, now + 9 * SECOND);
        assert!(!tracker.can_switch(now + 9 * SECOND));
        assert!(tracker.can_switch(now + 10 * SECOND));
    }

    #[test]
    fn never_switches_while_the_original_cluster_responds() {
        let now = Instant::now();
        let mut tracker = MismatchTracker::new(2, CALLER_SEARCH_TIMEOUT);
        for round in 0..20 {
            tracker.record_mismatch(0, now + round * SECOND);
            assert!(!tracker.can_switch(now + round * SECOND));
            tracker.record_match();
        }
    }
}
