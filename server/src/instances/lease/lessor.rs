//! The lessor, which combines the leases with a clock and the leader's term (pure).

use std::collections::BTreeSet;
use std::time::Duration;

use trimtab_registry::command::Command;
use trimtab_registry::event::Event;
use trimtab_registry::instance::LeaseKey;
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::state::Registry;

use super::expiry::LEASES_PER_COMMAND_MAX;
use super::state::Staleness;
use super::{LeaseClock, LeaseSettings, Leases};
use crate::instances::lease::mass_expiry_guard::MassExpiry;

/// Decides which leases expire.
///
/// Time is supplied externally, by `lessor_task` in production and by a virtual clock in the
/// simulation.
#[derive(Debug, Default)]
pub struct Lessor {
    clock: LeaseClock,
    leases: Leases,
    /// The current Raft term, if this replica is the leader.
    raft_term: Option<u64>,
    /// Number of consecutive steps that exceeded [`LATE_STEP_THRESHOLD`].
    late_steps: u32,
}

/// If more than this time passes between lease checks, the process has stalled. Keepalives may
/// still be waiting in socket buffers, so the late check expires nothing. Set to 1.5 times
/// [`crate::instances::lease::lessor_task::CHECK_INTERVAL`].
const LATE_STEP_THRESHOLD: Duration = Duration::from_millis(150);

/// After this many consecutive late checks (about ten seconds), the machine is assumed to be slow
/// rather than stalled, and leases can expire again.
const LATE_STEPS_MAX: u32 = 50;

impl Lessor {
    /// Creates a lessor in the follower role, with no leases.
    pub fn new(settings: LeaseSettings) -> Self {
        Self {
            leases: Leases::new(settings),
            ..Self::default()
        }
    }

    /// Updates the leases from applied events.
    ///
    /// Call this before responding to the proposers, because an instance may send a keepalive as
    /// soon as it receives its lease.
    pub fn on_applied(&mut self, events: &[Event]) {
        let now = self.clock.now();
        for event in events {
            self.leases.observe(now, event);
        }
    }

    pub fn on_restored(&mut self, registry: &Registry) {
        self.leases.reset(self.clock.now(), registry);
    }

    /// Sets the term in which this replica is the leader.
    ///
    /// Pass `None` until the replica has applied an entry from that term, since it may be missing
    /// leases before then.
    pub fn set_leader_term(&mut self, term: Option<u64>) {
        if self.raft_term == term {
            return;
        }
        self.raft_term = term;
        match term {
            Some(term) => self.leases.become_leader(self.clock.now(), term),
            None => self.leases.become_follower(),
        }
    }

    /// Gives every lease a full TTL, as after an election. Call this before each lease check while
    /// the replica can't serve.
    ///
    /// Such a replica rejects keepalives. It usually loses leadership too, but if it remained the
    /// leader without this reset, it would expire the leases of live instances.
    pub fn on_not_serving(&mut self) {
        if let Some(term) = self.raft_term {
            self.leases.become_leader(self.clock.now(), term);
        }
    }

    /// Renews leases whose keepalives arrived through replica `via`. Returns the unknown leases, or
    /// `None` if this replica isn't the leader.
    ///
    /// This replica may have lost leadership without knowing. Only report a lease as lost if the
    /// lease is still unknown after a linearizable read.
    pub fn renew(&mut self, via: ReplicaId, leases: &[LeaseKey]) -> Option<Vec<LeaseKey>> {
        self.raft_term?;
        Some(self.leases.renew(self.clock.now(), via, leases))
    }

    /// Records that the keepalive stream for `leases` broke. Returns `false` if this replica isn't
    /// the leader.
    pub fn on_stream_closed(&mut self, via: ReplicaId, leases: &[LeaseKey]) -> bool {
        if self.raft_term.is_some() {
            self.leases.on_stream_closed(self.clock.now(), via, leases);
        }
        self.raft_term.is_some()
    }

    /// Returns the next command to propose, if any. `elapsed` is the time since the previous call.
    pub fn propose(&mut self, elapsed: Duration) -> Option<Command> {
        let now = self.clock.advance(elapsed);

        self.late_steps = if elapsed > LATE_STEP_THRESHOLD {
            self.late_steps.saturating_add(1)
        } else {
            0
        };
        let is_stalled = (1..=LATE_STEPS_MAX).contains(&self.late_steps);
        if is_stalled || self.raft_term.is_none() {
            return None;
        }

        self.leases.propose(now)
    }

    /// Returns `true` if `proposed` hit the size limit, meaning that more changes may be pending.
    pub fn may_have_more(proposed: &Command) -> bool {
        matches!(proposed, Command::ExpireLeases(changes) if changes.len() >= LEASES_PER_COMMAND_MAX)
    }

    pub fn mass_expiries(&self) -> Vec<MassExpiry> {
        self.leases.mass_expiries(self.clock.now())
    }

    /// Returns how overdue a lease's keepalive is, or `None` if the lease doesn't exist.
    pub(crate) fn staleness(&self, key: &LeaseKey) -> Option<Staleness> {
        self.leases.staleness(self.clock.now(), key)
    }

    pub fn lease_count(&self) -> usize {
        self.leases.len()
    }

    /// Returns the number of leases that are suspect in the applied state.
    pub fn suspect_count(&self) -> usize {
        self.leases.suspects()
    }

    pub fn displaced_leases(&self) -> &BTreeSet<LeaseKey> {
        self.leases.displaced_leases()
    }

    /// Exposes the leases so that the simulation can inject bugs.
    #[doc(hidden)]
    pub fn leases_mut(&mut self) -> &mut Leases {
        &mut self.leases
    }
}
