//! Decides whether this replica can serve clients (pure).
//!
//! A replica is *current* if it has a leader and is persisting that leader's entries. One that
//! isn't current only stops serving if another replica is, so clients are never turned away without
//! a better option. After quorum loss, no replica is current and all of them keep serving their
//! last views.

use std::time::Duration;

use trimtab_registry::replica::ReplicaId;

/// How long a replica keeps serving after it stops being current. Longer than a normal election.
const GRACE: Duration = Duration::from_secs(2);

/// Grace period for a leader that may have been deposed without noticing. It's short because the
/// keepalives it acknowledges never reach the new leader.
const LEADER_GRACE: Duration = Duration::from_millis(300);

/// How long a peer's status stays valid, so that one lost response doesn't bring clients back.
const PEER_STATUS_TTL: Duration = Duration::from_secs(2);

/// Whether this replica can serve.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Serving {
    #[default]
    Yes,
    /// Clients must use another replica. `leader` is the leader that up-to-date peers are
    /// following.
    No { leader: ReplicaId },
}

/// Tracks whether this replica and its peers are current. Times are relative to an arbitrary fixed
/// origin.
#[derive(Debug, Default)]
pub struct ServingCheck {
    /// When the grace period ends, or `None` while this replica is current.
    grace_deadline: Option<Duration>,
    /// When a peer was last seen to be current, and the leader it reported.
    other: Option<(Duration, ReplicaId)>,
}

impl ServingCheck {
    /// Records this replica's state and returns whether to poll its peers.
    pub fn observe(&mut self, now: Duration, is_current: bool, is_leader: bool) -> bool {
        if is_current {
            *self = Self::default();
            return false;
        }
        let grace = if is_leader { LEADER_GRACE } else { GRACE };
        let grace_deadline = *self.grace_deadline.get_or_insert(now + grace);
        grace_deadline <= now
    }

    /// Records that a peer is current and following a leader other than this replica.
    pub fn record_current_peer(&mut self, now: Duration, leader: ReplicaId) {
        self.other = Some((now, leader));
    }

    pub fn serving(&self, now: Duration) -> Serving {
        match self.other {
            Some((at, leader)) if now < at + PEER_STATUS_TTL => Serving::No { leader },
            _ => Serving::Yes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_serves_unless_only_others_are_current() {
        let (mut check, at) = (ServingCheck::default(), Duration::from_secs);
        assert!(!check.observe(at(10), false, false));
        assert!(!check.observe(at(11), false, false));
        assert!(check.observe(at(12), false, false));
        assert_eq!(check.serving(at(12)), Serving::Yes);
        check.record_current_peer(at(12), ReplicaId(3));
        assert_eq!(
            check.serving(at(13)),
            Serving::No {
                leader: ReplicaId(3)
            }
        );
        assert_eq!(check.serving(at(14)), Serving::Yes);
        check.record_current_peer(at(15), ReplicaId(3));
        check.observe(at(15), true, false);
        assert_eq!(check.serving(at(15)), Serving::Yes);
    }
}
