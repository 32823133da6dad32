//! The state of one lease, and what happens to it at a given time.

use std::time::Duration;

use trimtab_registry::name::Zone;
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::revision::Revision;

use super::LeaseSettings;
use super::clock::LeaseTime;
use crate::instances::lease::expiry_stats::{FailureDomain, KeepaliveSource, StatsEntry};

/// A period in which this replica leads or follows without a change.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LeaderTerm {
    /// Number of the period. Two periods may begin at the same lease time.
    pub(crate) number: u32,
    /// Start of the period in which this replica leads. While it follows: start of the last such
    /// period.
    pub(crate) since: LeaseTime,
}

/// The properties of a new lease.
#[derive(Clone, Debug)]
pub(crate) struct LeaseGrant {
    pub(crate) ttl: Duration,
    pub(crate) zone: Zone,
    pub(crate) leaving: bool,
    pub(crate) suspect_since: Option<Revision>,
}

/// One lease. Rare properties are in `flags`, to save memory.
#[derive(Clone, Debug)]
pub(crate) struct Lease {
    /// Time to live in milliseconds.
    ttl_ms: u32,
    /// The leader term in which the other fields were set.
    leader_term: u32,
    /// Time of the last keepalive.
    renewed: LeaseTime,
    source: KeepaliveSource,
    zone: Zone,
    /// `None` if all flags have their default.
    flags: Option<Box<LeaseFlags>>,
    /// The time of the next check. Only the table of leases changes this field.
    pub(crate) next_check: NextCheck,
}

/// Properties that few leases have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct LeaseFlags {
    /// The instance is draining; its expiry does not count as a failure.
    leaving: bool,
    /// The lease becomes SUSPECT at this time if no keepalive comes.
    renew_by: Option<LeaseTime>,
    /// The revision at which the lease became SUSPECT.
    suspect_since: Option<Revision>,
    /// The lease is SUSPECT, but a keepalive has come since, so it must be revived.
    returned: bool,
    /// SUSPECT was proposed, and no keepalive came since.
    suspect_pending: bool,
    /// The time at which the lease became due for removal.
    due: Option<LeaseTime>,
    /// The removal of the lease was proposed, and no keepalive has come since.
    expiring: bool,
    /// The last proposal without a result.
    proposed: Option<Proposal>,
}

/// A proposal to change the state of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Proposal {
    at: LeaseTime,
    /// Whether a keepalive has come since the proposal.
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
    /// No change before this time.
    Wait(LeaseTime),
    /// The lease becomes SUSPECT.
    Suspect,
    /// The lease is not SUSPECT any more.
    Revive,
    /// The lease is due for removal. It became SUSPECT at this revision.
    Expire(Revision),
}

/// The missing keepalives of a lease. The debug log gives them as the reason for a decision.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Staleness {
    /// Time since the lease was last renewed.
    pub(crate) duration: Duration,
    pub(crate) ttl: Duration,
    /// The replica through which the last keepalive came, if one came in this leader term.
    pub(crate) via: Option<ReplicaId>,
    /// Whether the lease has missed the earlier deadline that a broken stream or a reused address
    /// sets.
    pub(crate) missed_grace: bool,
}

impl Lease {
    /// Creates a lease that counts as renewed `now`.
    pub(crate) fn new(now: LeaseTime, leader_term: LeaderTerm, grant: LeaseGrant) -> Self {
        let mut lease = Self {
            ttl_ms: u32::try_from(grant.ttl.as_millis()).unwrap_or(u32::MAX),
            leader_term: leader_term.number,
            renewed: now,
            source: KeepaliveSource::NONE_YET,
            zone: grant.zone,
            flags: None,
            next_check: NextCheck::Due,
        };
        lease.set_flag(|flags| {
            flags.leaving = grant.leaving;
            flags.suspect_since = grant.suspect_since;
        });
        lease
    }

    fn flags(&self) -> LeaseFlags {
        self.flags.as_deref().copied().unwrap_or_default()
    }

    fn set_flag(&mut self, change: impl FnOnce(&mut LeaseFlags)) {
        let mut flags = self.flags();
        change(&mut flags);
        match &mut self.flags {
            _ if flags == LeaseFlags::default() => self.flags = None,
            Some(before) => **before = flags,
            None => self.flags = Some(Box::new(flags)),
        }
    }

    /// Whether the keepalives of the lease have stopped: it is SUSPECT or SUSPECT was proposed, and
    /// no keepalive has come since.
    pub(crate) fn is_stale(&self) -> bool {
        let flags = self.flags();
        flags.suspect_pending || (flags.suspect_since.is_some() && !flags.returned)
    }

    /// Whether the lease is SUSPECT in the applied state.
    pub(crate) fn is_suspect(&self) -> bool {
        self.flags().suspect_since.is_some()
    }

    pub(crate) fn ttl(&self) -> Duration {
        Duration::from_millis(u64::from(self.ttl_ms))
    }

    pub(crate) fn staleness(&self, now: LeaseTime) -> Staleness {
        Staleness {
            duration: now.since(self.renewed),
            ttl: self.ttl(),
            via: self.source.replica(),
            missed_grace: self.flags().renew_by.is_some_and(|by| by <= now),
        }
    }

    pub(crate) fn is_expiring(&self) -> bool {
        self.flags().expiring
    }

    /// The time at which the lease became due for removal. `None` if it is not due.
    pub(crate) fn due(&self) -> Option<LeaseTime> {
        match self.next_check {
            NextCheck::Due => self.flags().due,
            NextCheck::At(_) => None,
        }
    }

    /// Marks the lease as due for removal. Returns the time since which it is due.
    pub(crate) fn mark_due(&mut self, now: LeaseTime) -> LeaseTime {
        let since = self.flags().due.unwrap_or(now);
        self.set_flag(|flags| flags.due = Some(since));
        since
    }

    /// How mass-expiry protection counts the lease.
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

    /// Whether a keepalive through replica `via` changes only the time of the last keepalive.
    pub(crate) fn is_steady(&self, leader_term: LeaderTerm, via: ReplicaId) -> bool {
        self.leader_term == leader_term.number
            && self.source == KeepaliveSource::via_replica(via)
            && !self.is_stale()
            && !self.is_expiring()
    }

    /// Resets what an earlier leader term set, and counts the lease as renewed at the start of this
    /// term. This method must be called before each change of the lease.
    pub(crate) fn enter_term(&mut self, leader_term: LeaderTerm) {
        if self.leader_term != leader_term.number {
            self.leader_term = leader_term.number;
            self.renewed = self.renewed.max(leader_term.since);
            self.source = KeepaliveSource::NONE_IN_TERM;
            self.set_flag(|flags| {
                flags.renew_by = None;
                flags.proposed = None;
                flags.due = None;
                flags.expiring = false;
            });
        }
    }

    pub(crate) fn renew(&mut self, now: LeaseTime, via: ReplicaId) {
        self.renewed = now;
        self.source = KeepaliveSource::via_replica(via);
        if self.flags.is_some() {
            self.set_flag(|flags| {
                flags.renew_by = None;
                flags.suspect_pending = false;
                flags.due = None;
                flags.expiring = false;
                flags.returned = flags.suspect_since.is_some();
                if let Some(proposed) = &mut flags.proposed {
                    proposed.renewed = true;
                }
            });
        }
    }

    /// Sets a deadline for the next keepalive. If `via` is set and the last keepalive came through
    /// another replica, nothing changes. Returns whether the deadline was set.
    pub(crate) fn require_renewal(&mut self, by: LeaseTime, via: Option<ReplicaId>) -> bool {
        let source = self.source.replica();
        let elsewhere = via.is_some() && source.is_some() && source != via;
        if !elsewhere {
            self.set_flag(|flags| {
                flags.renew_by = Some(flags.renew_by.map_or(by, |earlier| earlier.min(by)))
            });
        }
        !elsewhere
    }

    pub(crate) fn mark_proposed(&mut self, now: LeaseTime) {
        let proposed = Proposal {
            at: now,
            renewed: false,
        };
        self.set_flag(|flags| flags.proposed = Some(proposed));
    }

    pub(crate) fn mark_suspect(&mut self, now: LeaseTime) {
        self.mark_proposed(now);
        self.set_flag(|flags| flags.suspect_pending = true);
    }

    pub(crate) fn mark_expiring(&mut self, now: LeaseTime) {
        self.mark_proposed(now);
        self.set_flag(|flags| flags.expiring = true);
    }

    pub(crate) fn on_suspected(&mut self, since: Revision) {
        self.set_flag(|flags| {
            flags.suspect_since = Some(since);
            flags.returned = flags
                .proposed
                .take()
                .is_some_and(|proposed| proposed.renewed);
            flags.suspect_pending = false;
        });
    }

    pub(crate) fn on_revived(&mut self) {
        self.set_flag(|flags| {
            flags.suspect_since = None;
            flags.returned = false;
            flags.suspect_pending = false;
            flags.proposed = None;
        });
    }

    pub(crate) fn set_leaving(&mut self, leaving: bool) {
        self.set_flag(|flags| flags.leaving = leaving);
    }

    /// The next change, as of `now`.
    pub(crate) fn next(&self, now: LeaseTime, settings: &LeaseSettings) -> NextAction {
        let flags = self.flags();
        // Nothing new is decided while a proposal is on its way. If the proposal has no result
        // within `retry`, the lease is judged again.
        if let Some(proposed) = flags.proposed {
            let retry_at = proposed.at.after(settings.retry);
            if retry_at > now {
                return NextAction::Wait(retry_at);
            }
        }

        let (deadline, at_deadline) = match flags.suspect_since {
            Some(_) if flags.returned => return NextAction::Revive,
            Some(since) => {
                let expires_at = self.renewed.after(self.ttl());
                (expires_at, NextAction::Expire(since))
            }
            None => {
                let suspect_at = self.renewed.after(self.ttl() * 2 / 3);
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
