//! Decides whether this replica can serve clients (pure).
//!
//! A replica is *current* if it has a leader and is persisting that leader's entries. A replica
//! that falls behind keeps serving unless it knows that a peer is current, because clients should
//! only be turned away if they have somewhere better to go. After quorum loss, no replica is
//! current, so all replicas keep serving their last views.

use std::time::Duration;

use trimtab_registry::replica::ReplicaId;

/// How long a replica keeps serving after it stops being current. Longer than a normal election.
const GRACE_PERIOD: Duration = Duration::from_secs(2);

/// Grace period for a replica that still considers itself the leader. The period is short because a
/// deposed leader keeps acknowledging keepalives, which never reach the new leader.
const LEADER_GRACE_PERIOD: Duration = Duration::from_millis(300);

/// How long to trust a peer's report that it's up to date. Without this, a lagging replica would
/// resume serving clients as soon as a single heartbeat response was lost.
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

/// Tracks whether this replica and its peers are current.
///
/// All times are durations since a fixed origin chosen by the caller. In the server, that's when
/// the health check task started.
#[derive(Debug, Default)]
pub struct ServingCheck {
    /// When the grace period ends, or `None` while this replica is current.
    grace_deadline: Option<Duration>,
    /// The peer most recently seen to be current. Cleared when this replica is current again.
    current_peer: Option<CurrentPeer>,
}

#[derive(Clone, Copy, Debug)]
struct CurrentPeer {
    seen_at: Duration,
    /// The leader that the peer was following.
    leader: ReplicaId,
}

impl ServingCheck {
    /// Records this replica's state. Returns `true` once the replica has been out of date for a
    /// full grace period, meaning that it should poll its peers to see if any is up to date.
    pub fn observe(&mut self, now: Duration, is_current: bool, is_leader: bool) -> bool {
        if is_current {
            *self = Self::default();
            return false;
        }
        let grace = if is_leader {
            LEADER_GRACE_PERIOD
        } else {
            GRACE_PERIOD
        };
        let grace_deadline = *self.grace_deadline.get_or_insert(now + grace);
        grace_deadline <= now
    }

    /// Records that a peer is current and following a leader other than this replica.
    pub fn record_current_peer(&mut self, now: Duration, leader: ReplicaId) {
        self.current_peer = Some(CurrentPeer {
            seen_at: now,
            leader,
        });
    }

    /// Returns [`Serving::No`] if this replica has fallen behind and a peer recently reported being
    /// up to date. Otherwise returns `Yes`.
    pub fn serving(&self, now: Duration) -> Serving {
        match self.current_peer {
            Some(CurrentPeer { seen_at, leader }) if now < seen_at + PEER_STATUS_TTL => {
                Serving::No { leader }
            }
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
