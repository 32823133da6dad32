//! Decides when this process may use a registry other than the known registry.
//!
//! Another registry can answer at a known endpoint for two reasons. The known registry was
//! replaced, or a single replica lost its data and founded a new registry. So this process first
//! searches for the known registry at the other endpoints.

use std::time::{Duration, Instant};

use crate::watch::search::search_min;

/// How long callers search for the known registry.
pub const CALLERS_SEARCH: Duration = Duration::from_secs(10);

/// How long instances search for the known registry. It is shorter, so that callers find the
/// instances in the new registry.
pub const INSTANCES_SEARCH: Duration = Duration::from_secs(5);

/// Records at which endpoints another registry answers.
#[derive(Debug)]
pub struct OtherRegistry {
    search: Duration,
    /// Whether the last answer of each endpoint came from another registry.
    answered: Vec<bool>,
    /// The time of the first answer from another registry.
    since: Option<Instant>,
}

impl OtherRegistry {
    /// Creates the state for this number of configured endpoints. `search` is the longest time for
    /// which the known registry is searched.
    pub fn new(endpoints: usize, search: Duration) -> Self {
        Self {
            search,
            answered: vec![false; endpoints],
            since: None,
        }
    }

    /// Call it when another registry answered at the endpoint at `position`.
    pub fn found_other(&mut self, position: usize, now: Instant) {
        self.since.get_or_insert(now);
        if let Some(answered) = self.answered.get_mut(position) {
            *answered = true;
        }
    }

    /// Call it when the endpoint at `position` did not answer. It may be a replica of the known
    /// registry.
    pub fn no_answer(&mut self, position: usize) {
        if let Some(answered) = self.answered.get_mut(position) {
            *answered = false;
        }
    }

    /// Call it when the known registry answered.
    pub fn found_known(&mut self) {
        self.since = None;
        self.answered.fill(false);
    }

    /// The position of an endpoint whose last answer came from another registry.
    pub fn position(&self) -> Option<usize> {
        self.answered.iter().position(|answered| *answered)
    }

    /// Whether this process may use another registry now.
    pub fn may_use(&self, now: Instant) -> bool {
        let Some(since) = self.since else {
            return false;
        };

        // If another registry answers at all endpoints, the known one is gone, and the search can
        // end early. A silent endpoint may still be a replica of the known registry.
        let answers_everywhere = self.answered.iter().all(|answered| *answered);
        let searched = now.saturating_duration_since(since);
        (answers_everywhere && searched >= search_min(self.answered.len()))
            || searched >= self.search
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn other_registry_is_used_at_once_if_it_answers_at_all_endpoints() {
        let now = Instant::now();
        let mut other = OtherRegistry::new(3, CALLERS_SEARCH);
        for position in 0..3 {
            assert!(!other.may_use(now));
            other.found_other(position, now);
        }
        assert!(other.may_use(now));
    }

    #[test]
    fn known_registry_is_searched_behind_a_single_endpoint() {
        let now = Instant::now();
        let mut other = OtherRegistry::new(1, CALLERS_SEARCH);
        other.found_other(0, now);
        assert!(!other.may_use(now));
        assert!(other.may_use(now + SECOND));
    }

    #[test]
    fn other_registry_is_used_late_if_an_endpoint_is_silent() {
        let now = Instant::now();
        let mut other = OtherRegistry::new(2, CALLERS_SEARCH);
        other.found_other(0, now);
        other.no_answer(1);
        other.found_other(0, now + 9 * SECOND);
        assert!(!other.may_use(now + 9 * SECOND));
        assert!(other.may_use(now + 10 * SECOND));
    }

    #[test]
    fn other_registry_is_not_used_while_the_known_one_answers() {
        let now = Instant::now();
        let mut other = OtherRegistry::new(2, CALLERS_SEARCH);
        for round in 0..20 {
            other.found_other(0, now + round * SECOND);
            assert!(!other.may_use(now + round * SECOND));
            other.found_known();
        }
    }
}
