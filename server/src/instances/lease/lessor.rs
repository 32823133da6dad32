//! The lessor: leases with a clock and the term of the leader (pure).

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

/// Decides which leases expire. The caller passes the time: `lessor_task` in production, the
/// simulation in virtual time.
#[derive(Debug, Default)]
pub struct Lessor {
    clock: LeaseClock,
    leases: Leases,
    /// The term in which this replica leads.
    leading: Option<u64>,
    /// Number of calls of [`Lessor::propose`] in a row that were not [`LATE_STEP_THRESHOLD`].
    late_steps: u32,
}

/// A longer time between two calls means that the process did not run. Keepalives may wait in its
/// sockets, so nothing expires in this call. The limit is 1.5 times
/// [`crate::instances::lease::lessor_task::CHECK_INTERVAL`].
const LATE_STEP_THRESHOLD: Duration = Duration::from_millis(150);

/// After this number of late calls in a row, about ten seconds, the machine counts as slow. Then
/// leases expire again.
const LATE_STEPS_MAX: u32 = 50;

impl Lessor {
    /// Creates a follower without leases.
    pub fn new(settings: LeaseSettings) -> Self {
        Self {
            leases: Leases::new(settings),
            ..Self::default()
        }
    }

    /// Applies events of the log. This method must be called before the proposers get their
    /// answers: an instance may send a keepalive as soon as it knows its lease.
    pub fn on_applied(&mut self, events: &[Event]) {
        let now = self.clock.now();
        for event in events {
            self.leases.observe(now, event);
        }
    }

    pub fn restored(&mut self, registry: &Registry) {
        self.leases.reset(self.clock.now(), registry);
    }

    /// Sets the term in which this replica leads. `term` is `None` until the replica has applied an
    /// entry of that term, because before that the replica may not know all leases.
    pub fn set_leader_term(&mut self, term: Option<u64>) {
        if self.leading == term {
            return;
        }
        self.leading = term;
        match term {
            Some(term) => self.leases.become_leader(self.clock.now(), term),
            None => self.leases.become_follower(),
        }
    }

    /// Must be called before each check while this replica cannot serve, and so refuses keepalives.
    ///
    /// Usually another replica leads by then. But if this replica remains the leader, it does not
    /// know which instances have sent keepalives. So each lease gets a whole TTL, as from a new
    /// leader.
    pub fn on_not_serving(&mut self) {
        if let Some(term) = self.leading {
            self.leases.become_leader(self.clock.now(), term);
        }
    }

    /// Renews leases whose keepalives came through replica `via`. Returns the unknown ones, or
    /// `None` if this replica does not lead.
    ///
    /// A former leader may not know yet that it was replaced. So an unknown lease is lost only if
    /// it is still unknown after a linearizable read.
    pub fn renew(&mut self, via: ReplicaId, leases: &[LeaseKey]) -> Option<Vec<LeaseKey>> {
        self.leading?;
        Some(self.leases.renew(self.clock.now(), via, leases))
    }

    /// The keepalive streams of these leases broke. Returns false if this replica does not lead.
    pub fn on_stream_closed(&mut self, via: ReplicaId, leases: &[LeaseKey]) -> bool {
        if self.leading.is_some() {
            self.leases.on_stream_closed(self.clock.now(), via, leases);
        }
        self.leading.is_some()
    }

    /// The next command to propose, if there is one. `elapsed` is the time since the last call.
    pub fn propose(&mut self, elapsed: Duration) -> Option<Command> {
        let now = self.clock.advance(elapsed);

        self.late_steps = if elapsed > LATE_STEP_THRESHOLD {
            self.late_steps.saturating_add(1)
        } else {
            0
        };
        let is_stalled = (1..=LATE_STEPS_MAX).contains(&self.late_steps);
        if is_stalled || self.leading.is_none() {
            return None;
        }

        self.leases.propose(now)
    }

    /// Whether the command has the maximum size, so that more leases may have to change.
    pub fn may_have_more(proposed: &Command) -> bool {
        matches!(proposed, Command::ExpireLeases(changes) if changes.len() >= LEASES_PER_COMMAND_MAX)
    }

    pub fn mass_expiries(&self) -> Vec<MassExpiry> {
        self.leases.mass_expiries(self.clock.now())
    }

    /// The leases whose removal this protection delays.
    pub(crate) fn delayed_by(&self, protection: &MassExpiry) -> Vec<LeaseKey> {
        self.leases.delayed_by(protection)
    }

    /// Describes the missing keepalives of a lease. `None` if the lease does not exist.
    pub(crate) fn staleness(&self, key: &LeaseKey) -> Option<Staleness> {
        self.leases.staleness(self.clock.now(), key)
    }

    /// Numbers of leases, and of SUSPECT leases.
    pub fn counts(&self) -> (usize, usize) {
        (self.leases.len(), self.leases.suspects())
    }

    pub fn with_reused_address(&self) -> &BTreeSet<LeaseKey> {
        self.leases.with_reused_address()
    }

    /// For the simulation, which injects bugs here.
    #[doc(hidden)]
    pub fn leases_mut(&mut self) -> &mut Leases {
        &mut self.leases
    }
}
