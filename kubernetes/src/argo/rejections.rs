//! Decides when a refused action is tried again (pure).
//!
//! Each attempt can be a proposal in the log of the registry. While nothing changes, it will most
//! likely be refused again.

use std::collections::HashMap;
use std::time::{Duration, Instant};

const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// An action, and the state in which it is tried.
#[derive(Debug, PartialEq)]
pub(super) struct Attempt {
    pub(super) action: String,
    /// The `resourceVersion` of the Rollout.
    pub(super) rollout_version: Option<String>,
    pub(super) service_revision: u64,
}

/// The last refused attempt of each Rollout, by its UID.
#[derive(Debug, Default)]
pub(crate) struct Rejections(HashMap<String, Rejection>);

#[derive(Debug)]
struct Rejection {
    attempt: Attempt,
    at: Instant,
    backoff: Duration,
}

impl Rejections {
    /// Another action, or the same one in another state, is due at once.
    pub(super) fn is_due(&self, uid: &str, attempt: &Attempt, now: Instant) -> bool {
        let last = self.0.get(uid).filter(|last| last.attempt == *attempt);
        last.is_none_or(|last| now >= last.at + last.backoff)
    }

    pub(super) fn record(&mut self, uid: String, attempt: Attempt, now: Instant) {
        // This also forgets the Rollouts that were deleted.
        self.0.retain(|_, last| now < last.at + 2 * BACKOFF_MAX);

        let last = self.0.get(&uid).filter(|last| last.attempt == attempt);
        let backoff = last.map_or(BACKOFF_MIN, |last| BACKOFF_MAX.min(2 * last.backoff));
        self.0.insert(
            uid,
            Rejection {
                attempt,
                at: now,
                backoff,
            },
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_action_is_repeated_ever_more_slowly_until_something_changes() {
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
