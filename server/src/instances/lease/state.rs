//! The state machine for a single lease.

use std::time::Duration;

use trimtab_registry::name::Zone;
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::revision::Revision;

use super::LeaseSettings;
use super::clock::LeaseTime;
use crate::instances::lease::expiry_stats::{FailureDomain, KeepaliveSource, StatsEntry};

/// An uninterrupted period as leader or follower. This is local to the replica and distinct from
/// the Raft term.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LeaderTerm {
    /// Sequence number, which distinguishes periods that start at the same lease time.
    pub(crate) number: u32,
    /// When this replica last became the leader.
    pub(crate) since: LeaseTime,
}

/// The properties of a new lease.
#[derive(Clone, Debug)]
pub(crate) struct LeaseGrant {
    pub(crate) ttl: Duration,
    pub(crate) zone: Zone,
    /// Whether the instance is draining.
    pub(crate) leaving: bool,
    pub(crate) suspect_since: Option<Revision>,
}

/// A lease. Rarely used fields are boxed in `flags` to save memory.
#[derive(Clone, Debug)]
pub(crate) struct Lease {
    /// Time to live in milliseconds.
    ttl_ms: u32,
    /// The leader term in which the other fields were set.
    leader_term: u32,
    /// Time of the last keepalive.
    renewed_at: LeaseTime,
    source: KeepaliveSource,
    zone: Zone,
    /// `None` when every flag has its default value.
    flags: Option<Box<LeaseFlags>>,
    /// The next scheduled check. Only `LeaseTable` may modify this.
    pub(crate) next_check: NextCheck,
}

/// Lease state that is usually unset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct LeaseFlags {
    /// The instance is draining, so it doesn't count toward mass-expiry protection.
    leaving: bool,
    /// An early deadline for the next keepalive, after which the lease becomes suspect.
    renew_by: Option<LeaseTime>,
    /// The revision at which the lease became suspect.
    suspect_since: Option<Revision>,
    /// The lease has been renewed since becoming suspect, and must be revived.
    needs_revival: bool,
    /// The leader proposed marking the lease suspect, and no keepalive has arrived since.
    suspect_pending: bool,
    /// When the lease became due for removal.
    due: Option<LeaseTime>,
    /// The leader proposed removing the lease, and no keepalive has arrived since.
    expiring: bool,
    /// The proposal in flight, if any.
    proposed: Option<Proposal>,
}

/// A proposal to change the state of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Proposal {
    at: LeaseTime,
    /// Whether a keepalive has arrived since the proposal was made.
    renewed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NextCheck {
    At(LeaseTime),
    /// No check is scheduled, because the lease is due for removal.
    Due,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NextAction {
    /// Do nothing until the given time.
    Wait(LeaseTime),
    /// Mark the lease as suspect.
    Suspect,
    /// Clear the lease's suspect status.
    Revive,
    /// Remove the lease, which became suspect at the given revision.
    Expire(Revision),
}

/// How overdue a lease's keepalive is, for debug logging.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Staleness {
    /// Time since the lease was last renewed.
    pub(crate) duration: Duration,
    pub(crate) ttl: Duration,
    /// The replica that received the latest keepalive, if one has arrived in this term.
    pub(crate) via: Option<ReplicaId>,
    /// Whether the grace period for a broken stream or reused address has elapsed.
    pub(crate) missed_grace: bool,
}

impl Lease {
    /// Creates a lease whose TTL starts at `now`.
    pub(crate) fn new(now: LeaseTime, leader_term: LeaderTerm, grant: LeaseGrant) -> Self {
        let mut lease = Self {
            ttl_ms: u32::try_from(grant.ttl.as_millis()).unwrap_or(u32::MAX),
            leader_term: leader_term.number,
            renewed_at: now,
            source: KeepaliveSource::NONE_YET,
            zone: grant.zone,
            flags: None,
            next_check: NextCheck::Due,
        };
        lease.update_flags(|flags| {
            flags.leaving = grant.leaving;
            flags.suspect_since = grant.suspect_since;
        });
        lease
    }

    fn flags(&self) -> LeaseFlags {
        self.flags.as_deref().copied().unwrap_or_default()
    }

    fn update_flags(&mut self, change: impl FnOnce(&mut LeaseFlags)) {
        let mut flags = self.flags();
        change(&mut flags);
        match &mut self.flags {
            _ if flags == LeaseFlags::default() => self.flags = None,
            Some(before) => **before = flags,
            None => self.flags = Some(Box::new(flags)),
        }
    }

    /// Returns `true` if the lease has been marked suspect, or the leader has proposed marking it,
    /// and no keepalive has arrived since.
    pub(crate) fn is_stale(&self) -> bool {
        let flags = self.flags();
        flags.suspect_pending || (flags.suspect_since.is_some() && !flags.needs_revival)
    }

    /// Returns `true` if the lease is suspect in the applied state.
    pub(crate) fn is_suspect(&self) -> bool {
        self.flags().suspect_since.is_some()
    }

    pub(crate) fn ttl(&self) -> Duration {
        Duration::from_millis(u64::from(self.ttl_ms))
    }

    pub(crate) fn staleness(&self, now: LeaseTime) -> Staleness {
        Staleness {
            duration: now.since(self.renewed_at),
            ttl: self.ttl(),
            via: self.source.replica(),
            missed_grace: self.flags().renew_by.is_some_and(|by| by <= now),
        }
    }

    pub(crate) fn is_expiring(&self) -> bool {
        self.flags().expiring
    }

    /// Returns when the lease became due for removal, or `None` if it isn't due.
    pub(crate) fn due(&self) -> Option<LeaseTime> {
        match self.next_check {
            NextCheck::Due => self.flags().due,
            NextCheck::At(_) => None,
        }
    }

    /// Marks the lease as due for removal and returns when it first became due.
    pub(crate) fn mark_due(&mut self, now: LeaseTime) -> LeaseTime {
        let since = self.flags().due.unwrap_or(now);
        self.update_flags(|flags| flags.due = Some(since));
        since
    }

    /// Returns the lease's contribution to the mass-expiry statistics.
    pub(crate) fn stats_entry(&self) -> StatsEntry {
        let flags = self.flags();
        let is_counted = !flags.leaving && !flags.expiring;
        let domain = is_counted.then(|| FailureDomain {
            zone: self.zone.clone(),
            source: self.source,
        });
        let stale = self.is_stale();
        StatsEntry { domain, stale }
    }

    /// Returns `true` if a keepalive through `via` would only update the renewal time.
    pub(crate) fn is_steady(&self, leader_term: LeaderTerm, via: ReplicaId) -> bool {
        self.leader_term == leader_term.number
            && self.source == KeepaliveSource::via_replica(via)
            && !self.is_stale()
            && !self.is_expiring()
    }

    /// Clears state left by an earlier term and restarts the TTL from the beginning of this one.
    ///
    /// Call this before any other change to the lease.
    pub(crate) fn enter_term(&mut self, leader_term: LeaderTerm) {
        if self.leader_term != leader_term.number {
            self.leader_term = leader_term.number;
            self.renewed_at = self.renewed_at.max(leader_term.since);
            self.source = KeepaliveSource::NONE_IN_TERM;
            self.update_flags(|flags| {
                flags.renew_by = None;
                flags.proposed = None;
                flags.due = None;
                flags.expiring = false;
            });
        }
    }

    pub(crate) fn renew(&mut self, now: LeaseTime, via: ReplicaId) {
        self.renewed_at = now;
        self.source = KeepaliveSource::via_replica(via);
        if self.flags.is_some() {
            self.update_flags(|flags| {
                flags.renew_by = None;
                flags.suspect_pending = false;
                flags.due = None;
                flags.expiring = false;
                flags.needs_revival = flags.suspect_since.is_some();
                if let Some(proposed) = &mut flags.proposed {
                    proposed.renewed = true;
                }
            });
        }
    }

    /// Requires a keepalive by time `by`, unless an earlier deadline is already set.
    ///
    /// Does nothing and returns `false` if `via` is set but the lease was last renewed through a
    /// different replica.
    pub(crate) fn require_renewal(&mut self, by: LeaseTime, via: Option<ReplicaId>) -> bool {
        let source = self.source.replica();
        let is_renewed_elsewhere = via.is_some() && source.is_some() && source != via;
        if is_renewed_elsewhere {
            return false;
        }

        self.update_flags(|flags| {
            flags.renew_by = Some(flags.renew_by.map_or(by, |earlier| earlier.min(by)));
        });
        true
    }

    pub(crate) fn mark_proposed(&mut self, now: LeaseTime) {
        let proposed = Proposal {
            at: now,
            renewed: false,
        };
        self.update_flags(|flags| flags.proposed = Some(proposed));
    }

    pub(crate) fn mark_suspect(&mut self, now: LeaseTime) {
        self.mark_proposed(now);
        self.update_flags(|flags| flags.suspect_pending = true);
    }

    pub(crate) fn mark_expiring(&mut self, now: LeaseTime) {
        self.mark_proposed(now);
        self.update_flags(|flags| flags.expiring = true);
    }

    pub(crate) fn on_suspected(&mut self, since: Revision) {
        self.update_flags(|flags| {
            flags.suspect_since = Some(since);
            flags.needs_revival = flags
                .proposed
                .take()
                .is_some_and(|proposed| proposed.renewed);
            flags.suspect_pending = false;
        });
    }

    pub(crate) fn on_revived(&mut self) {
        self.update_flags(|flags| {
            flags.suspect_since = None;
            flags.needs_revival = false;
            flags.suspect_pending = false;
            flags.proposed = None;
        });
    }

    pub(crate) fn set_leaving(&mut self, leaving: bool) {
        self.update_flags(|flags| flags.leaving = leaving);
    }

    /// Returns the action to take as of `now`.
    pub(crate) fn next_action(&self, now: LeaseTime, settings: &LeaseSettings) -> NextAction {
        let flags = self.flags();
        // Wait for an in-flight proposal to be applied, and only reevaluate the lease once `retry`
        // has elapsed.
        if let Some(proposed) = flags.proposed {
            let retry_at = proposed.at.after(settings.retry);
            if retry_at > now {
                return NextAction::Wait(retry_at);
            }
        }

        let (deadline, at_deadline) = match flags.suspect_since {
            Some(_) if flags.needs_revival => return NextAction::Revive,
            Some(since) => {
                let expires_at = self.renewed_at.after(self.ttl());
                (expires_at, NextAction::Expire(since))
            }
            None => {
                let suspect_at = self.renewed_at.after(self.ttl() * 2 / 3);
                let deadline = flags.renew_by.map_or(suspect_at, |by| by.min(suspect_at));
                (deadline, NextAction::Suspect)
            }
        };
        if deadline > now {
            NextAction::Wait(deadline)
        } else {
            at_deadline
        }
    }
}
