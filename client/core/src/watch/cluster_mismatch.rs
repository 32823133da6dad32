//! Decides when this process may use a registry other than the known registry.
//!
//! Another registry can answer at a known endpoint for two reasons. The known registry was
//! replaced, or a single replica lost its data and founded a new registry. So this process first
//! searches for the known registry at the other endpoints.

use std::time::{Duration, Instant};

use crate::watch::search::search_min;

/// How long callers search for the known registry.
pub const CALLER_SEARCH_TIMEOUT: Duration = Duration::from_secs(10);

/// How long instances search for the known registry. It is shorter, so that callers find the
/// instances in the new registry.
pub const INSTANCE_SEARCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Records at which endpoints another registry answers.
#[derive(Debug)]
pub struct MismatchTracker {
    search: Duration,
    /// Whether the last answer of each endpoint came from another registry.
    mismatched: Vec<bool>,
    /// The time of the first answer from another registry.
    since: Option<Instant>,
}

impl MismatchTracker {
    /// Creates the state for this number of configured endpoints. `search` is the longest time for
    /// which the known registry is searched.
    pub fn new(endpoints: usize, search: Duration) -> Self {
        Self {
            search,
            mismatched: vec![false; endpoints],
            since: None,
        }
    }

    /// Call it when another registry answered at the endpoint at `position`.
    pub fn record_mismatch(&mut self, position: usize, now: Instant) {
        self.since.get_or_insert(now);
        if let Some(mismatched) = self.mismatched.get_mut(position) {
            *mismatched = true;
        }
    }

    /// Call it when the endpoint at `position` did not answer. It may be a replica of the known
    /// registry.
    pub fn record_unreachable(&mut self, position: usize) {
        if let Some(mismatched) = self.mismatched.get_mut(position) {
            *mismatched = false;
        }
    }

    /// Call it when the known registry answered.
    pub fn record_match(&mut self) {
        self.since = None;
        self.mismatched.fill(false);
    }

    /// The position of an endpoint whose last answer came from another registry.
    pub fn position(&self) -> Option<usize> {
        self.mismatched.iter().position(|mismatched| *mismatched)
    }

    /// Whether this process may use another registry now.
    pub fn can_switch(&self, now: Instant) -> bool {
        let Some(since) = self.since else {
            return false;
        };

        // If another registry answers at all endpoints, the known one is gone, and the search can
        // end early. A silent endpoint may still be a replica of the known registry.
        let all_mismatched = self.mismatched.iter().all(|mismatched| *mismatched);
        let searched = now.saturating_duration_since(since);
        (all_mismatched && searched >= search_min(self.mismatched.len())) || searched >= self.search
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn other_registry_is_used_at_once_if_it_answers_at_all_endpoints() {
        let now = Instant::now();
        let mut other = MismatchTracker::new(3, CALLER_SEARCH_TIMEOUT);
        for position in 0..3 {
            assert!(!other.can_switch(now));
            other.record_mismatch(position, now);
        }
        assert!(other.can_switch(now));
    }

    #[test]
    fn known_registry_is_searched_behind_a_single_endpoint() {
        let now = Instant::now();
        let mut other = MismatchTracker::new(1, CALLER_SEARCH_TIMEOUT);
        other.record_mismatch(0, now);
        assert!(!other.can_switch(now));
        assert!(other.can_switch(now + SECOND));
    }

    #[test]
    fn other_registry_is_used_late_if_an_endpoint_is_silent() {
        let now = Instant::now();
        let mut other = MismatchTracker::new(2, CALLER_SEARCH_TIMEOUT);
        other.record_mismatch(0, now);
        other.record_unreachable(1);
        other.record_mismatch(0, now + 9 * SECOND);
        assert!(!other.can_switch(now + 9 * SECOND));
        assert!(other.can_switch(now + 10 * SECOND));
    }

    #[test]
    fn other_registry_is_not_used_while_the_known_one_answers() {
        let now = Instant::now();
        let mut other = MismatchTracker::new(2, CALLER_SEARCH_TIMEOUT);
        for round in 0..20 {
            other.record_mismatch(0, now + round * SECOND);
            assert!(!other.can_switch(now + round * SECOND));
            other.record_match();
        }
    }
}
