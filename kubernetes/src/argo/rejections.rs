//! Exponential backoff for rejected actions.
//!
//! Each attempt can add an entry to the registry's Raft log, and is unlikely to succeed until
//! something changes.

use std::collections::HashMap;
use std::time::{Duration, Instant};

const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// An action and the state it was attempted in.
#[derive(Debug, PartialEq)]
pub(super) struct Attempt {
    pub(super) action: String,
    /// The Rollout's `resourceVersion`.
    pub(super) rollout_version: Option<String>,
    pub(super) service_revision: u64,
}

/// Each Rollout's last rejected attempt, keyed by UID.
#[derive(Debug, Default)]
pub(crate) struct Rejections(HashMap<String, Rejection>);

#[derive(Debug)]
struct Rejection {
    attempt: Attempt,
    rejected_at: Instant,
    backoff: Duration,
}

impl Rejections {
    /// Returns whether `attempt` may run now. Backoff only applies if both the action and the state
    /// are unchanged.
    pub(super) fn is_due(&self, uid: &str, attempt: &Attempt, now: Instant) -> bool {
        let last = self.0.get(uid).filter(|last| last.attempt == *attempt);
        last.is_none_or(|last| now >= last.rejected_at + last.backoff)
    }

    pub(super) fn record(&mut self, uid: String, attempt: Attempt, now: Instant) {
        // Expire old entries so that deleted Rollouts don't accumulate.
        self.0
            .retain(|_, last| now < last.rejected_at + 2 * BACKOFF_MAX);

        let last = self.0.get(&uid).filter(|last| last.attempt == attempt);
        let backoff = last.map_or(BACKOFF_MIN, |last| BACKOFF_MAX.min(2 * last.backoff));
        self.0.insert(
            uid,
            Rejection {
                attempt,
                rejected_at: now,
                backoff,
            },
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_action_backs_off_until_state_changes() {
        let attempt = |service_revision| Attempt {
            action: "start the rollout".to_owned(),
            rollout_version: None,
            service_revision,
        };
        let (mut rejections, start) = (Rejections::default(), Instant::now());
        let tried = (0..100).filter(|second| {
            let now = start + Duration::from_secs(*second);
            let is_due = rejections.is_due("cart", &attempt(7), now);
            if is_due {
                rejections.record("cart".to_owned(), attempt(7), now);
            }
            is_due
        });
        assert_eq!(Vec::from_iter(tried), [0, 1, 3, 7, 15, 31, 61, 91]);
        assert!(rejections.is_due("cart", &attempt(8), start + Duration::from_secs(92)));
    }
}
