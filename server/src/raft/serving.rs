//! Decides whether this replica can serve its clients (pure).
//!
//! A replica is *current* while it has a leader and stores that leader's entries. It *can serve*
//! unless it is not current and another replica is. So clients leave a replica only for a better
//! one. Without a quorum no replica is current, and each one serves its last views.

use std::time::Duration;

use trimtab_registry::replica::ReplicaId;

/// A replica serves for this time after it was current. An election takes less.
const GRACE: Duration = Duration::from_secs(2);

/// The grace period of a leader that may not have noticed its successor. It is short, because the
/// successor does not get the keepalives that this replica confirms.
const LEADER_GRACE: Duration = Duration::from_millis(300);

/// How long the answer of another replica counts. So one lost answer brings no client back.
const PEER_STATUS_TTL: Duration = Duration::from_secs(2);

/// Whether this replica can serve.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Serving {
    #[default]
    Yes,
    /// Clients must use another replica. The current replicas follow this leader.
    No { leader: ReplicaId },
}

/// Observations of this replica and the others. All times count from one instant.
#[derive(Debug, Default)]
pub struct ServingCheck {
    /// The end of the grace period. `None` while this replica is current.
    grace_deadline: Option<Duration>,
    /// When another replica was last current, and its leader.
    other: Option<(Duration, ReplicaId)>,
}

impl ServingCheck {
    /// Records the state of this replica. Returns whether the other replicas must be asked.
    pub fn observe(&mut self, now: Duration, is_current: bool, is_leader: bool) -> bool {
        if is_current {
            *self = Self::default();
            return false;
        }
        let grace = if is_leader { LEADER_GRACE } else { GRACE };
        let grace_deadline = *self.grace_deadline.get_or_insert(now + grace);
        grace_deadline <= now
    }

    /// Records that another replica is current, with a leader that is not this replica.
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
