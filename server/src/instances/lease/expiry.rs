//! Decides which leases become SUSPECT, are revived, or expire (pure).

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use trimtab_registry::command::{Command, ExpireLeases, Expiry};
use trimtab_registry::event::Event;
use trimtab_registry::instance::{LeaseKey, Ttl};
use trimtab_registry::name::ServiceName;
use trimtab_registry::replica::ReplicaId;
use trimtab_registry::state::Registry;

use super::LeaseSettings;
use super::clock::LeaseTime;
use super::expiry_stats::ExpiryStats;
use super::mass_expiry_guard::MassExpiry;
use super::state::{LeaderTerm, Lease, LeaseGrant, NextAction, NextCheck, Staleness};
use super::table::LeaseTable;

/// Maximum number of leases that one call of [`Leases::propose`] checks. To check so many takes
/// some ten milliseconds. After an election all leases must be checked; later calls check the rest.
const CHECKS_PER_TICK_MAX: usize = 16_384;

/// Maximum number of leases in one proposed command. Applying it takes about a millisecond, which
/// delays all other changes.
pub(super) const LEASES_PER_COMMAND_MAX: usize = 512;

/// The leases of all instances. Each replica keeps all leases, because any replica may become the
/// leader. Only the leader proposes expiries.
#[derive(Debug, Default)]
pub struct Leases {
    settings: LeaseSettings,
    /// The term in which this replica leads.
    leading: Option<u64>,
    leader_term: LeaderTerm,
    /// All leases with the time of their next check. A regular keepalive does not move that time.
    /// The check itself finds that the lease was renewed, and schedules the next check.
    pub(super) leases: LeaseTable,
    /// Number of leases that are SUSPECT in the applied state.
    suspects: usize,
    /// Leases of instances whose address another process registered later.
    reused: BTreeSet<LeaseKey>,
    pub(super) stats: HashMap<ServiceName, ExpiryStats>,
    /// Services with leases that are due for removal, or with mass-expiry protection.
    pub(super) unsettled: BTreeSet<ServiceName>,
}

impl Leases {
    /// Creates a follower without leases.
    pub fn new(settings: LeaseSettings) -> Self {
        Self {
            settings,
            ..Self::default()
        }
    }

    pub fn len(&self) -> usize {
        self.leases.len()
    }

    /// Number of leases that are SUSPECT in the applied state.
    pub fn suspects(&self) -> usize {
        self.suspects
    }

    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// Applies an event of the log. This method must be called before the proposer gets its answer:
    /// an instance may send a keepalive as soon as it knows its lease.
    pub fn observe(&mut self, now: LeaseTime, event: &Event) {
        match event {
            Event::LeaseGranted {
                key,
                ttl,
                zone,
                leaving,
            } => {
                let grant = LeaseGrant {
                    ttl: ttl_duration(*ttl),
                    zone: zone.clone(),
                    leaving: *leaving,
                    suspect_since: None,
                };
                self.grant(now, key, grant);
            }
            Event::LeaseLeaving { key, leaving } => {
                self.update(key, |lease| lease.set_leaving(*leaving))
            }
            Event::LeaseSuspected { key, since } => {
                self.change(now, key, |lease| lease.on_suspected(*since));
            }
            Event::LeaseRevived { key } => self.change(now, key, Lease::on_revived),
            Event::LeaseEnded { key } => self.end(key),
            Event::AddressReused { key } => self.address_reused(now, key.clone()),
            Event::ServiceChanged(_)
            | Event::ServiceEnded(..)
            | Event::ClusterChanged(_)
            | Event::RouteChanged(_)
            | Event::InstancesChanged(_)
            | Event::GroupRetiring { .. } => {}
        }
    }

    /// Replaces all leases after a start, or after a snapshot was installed. Each lease counts as
    /// renewed now.
    pub fn reset(&mut self, now: LeaseTime, registry: &Registry) {
        *self = Self {
            leading: self.leading,
            leader_term: self.leader_term,
            ..Self::new(self.settings)
        };

        for service in registry.services() {
            for instance in service.leased_instances() {
                let key = instance.lease_key(service.name());
                let grant = LeaseGrant {
                    ttl: ttl_duration(instance.ttl()),
                    zone: instance.zone().clone(),
                    leaving: service.is_leaving(instance),
                    suspect_since: instance.suspect_since(),
                };
                self.grant(now, &key, grant);
            }
        }

        for key in registry.with_reused_address() {
            self.address_reused(now, key);
        }
    }

    /// Starts to lead in `term`. Each lease has a full TTL from now, unless another process
    /// registered the address of the instance.
    pub fn become_leader(&mut self, now: LeaseTime, term: u64) {
        self.become_follower();
        self.leading = Some(term);
        self.leader_term.since = now;
        for key in std::mem::take(&mut self.reused) {
            self.address_reused(now, key);
        }
    }

    /// Leases of instances whose address another process registered later. These leases need a
    /// keepalive soon, also after each change of the leader.
    pub fn with_reused_address(&self) -> &BTreeSet<LeaseKey> {
        &self.reused
    }

    /// Stops leading. All mass-expiry protections end.
    pub fn become_follower(&mut self) {
        self.leading = None;
        self.leader_term.number += 1;
        for service in std::mem::take(&mut self.unsettled) {
            let Some(stats) = self.stats.get_mut(&service) else {
                continue;
            };
            for key in stats.reset() {
                // A due lease has no scheduled check. It gets the earliest possible time, so that
                // this replica checks it first if it leads again.
                self.leases.check_at(&key, LeaseTime::default());
            }
        }
    }

    /// Renews leases whose keepalives came through replica `via`. Returns the keys of the leases
    /// that do not exist. That result is reliable only on the leader, because a follower may not
    /// have applied every acknowledged registration yet.
    pub fn renew(&mut self, now: LeaseTime, via: ReplicaId, keys: &[LeaseKey]) -> Vec<LeaseKey> {
        let mut lost = Vec::new();
        for key in keys {
            let Some(lease) = self.leases.get_mut(key) else {
                lost.push(key.clone());
                continue;
            };
            // Most keepalives change only the time of the last keepalive, so they skip the update
            // of the statistics.
            if lease.is_steady(self.leader_term, via) {
                lease.renew(now, via);
                continue;
            }

            let was_stale = lease.is_stale();
            self.update(key, |lease| lease.renew(now, via));
            // A silent lease may have to be revived, which must not wait for its next scheduled
            // check.
            if was_stale {
                self.leases.check_at(key, now);
            }
        }
        lost
    }

    /// The keepalive streams of these leases at replica `via` broke. A lease is not affected if its
    /// last keepalive came through another replica.
    pub fn on_stream_closed(&mut self, now: LeaseTime, via: ReplicaId, keys: &[LeaseKey]) {
        for key in keys {
            self.require_renewal(key, now.after(self.settings.break_grace), Some(via));
        }
    }

    /// The next command to propose, if there is one. Call this method again soon, because the size
    /// of a command is limited and more changes may be waiting.
    ///
    /// A lease in a proposed command is not checked again until an event reports the result, or
    /// until `retry` has passed.
    pub fn propose(&mut self, now: LeaseTime) -> Option<Command> {
        let mut changes = ExpireLeases {
            term: self.leading?,
            ..ExpireLeases::default()
        };
        self.check_due(now, &mut changes);
        self.expire_due(now, &mut changes);
        (!changes.is_empty()).then_some(Command::ExpireLeases(changes))
    }

    pub fn mass_expiries(&self, now: LeaseTime) -> Vec<MassExpiry> {
        self.unsettled
            .iter()
            .filter_map(|name| Some((name, self.stats.get(name)?)))
            .flat_map(|(name, stats)| stats.mass_expiries(name, now, &self.settings))
            .collect()
    }

    /// The leases whose removal this protection delays.
    pub(crate) fn delayed_by(&self, protection: &MassExpiry) -> Vec<LeaseKey> {
        match self.stats.get(&protection.service) {
            Some(stats) => stats.due_in(&protection.scope),
            None => Vec::new(),
        }
    }

    pub(crate) fn staleness(&self, now: LeaseTime, key: &LeaseKey) -> Option<Staleness> {
        self.leases.get(key).map(|lease| lease.staleness(now))
    }

    fn address_reused(&mut self, now: LeaseTime, key: LeaseKey) {
        self.require_renewal(&key, now.after(self.settings.address_grace), None);
        self.reused.insert(key);
    }

    /// Sets the deadline `by` for the next keepalive of a lease. If the next check of the lease is
    /// later than that deadline, the check is moved to the deadline.
    fn require_renewal(&mut self, key: &LeaseKey, by: LeaseTime, via: Option<ReplicaId>) {
        let mut is_sooner = false;
        self.update(key, |lease| {
            let is_later = matches!(lease.next_check, NextCheck::At(later) if later > by);
            is_sooner = lease.require_renewal(by, via) && is_later;
        });
        if is_sooner {
            self.leases.check_at(key, by);
        }
    }

    fn grant(&mut self, now: LeaseTime, key: &LeaseKey, grant: LeaseGrant) {
        let lease = Lease::new(now, self.leader_term, grant);
        self.suspects += usize::from(lease.is_suspect());
        let stats = self.stats.entry(key.service.clone()).or_default();
        stats.add(&lease.stats_entry());

        let next_check = match lease.next(now, &self.settings) {
            NextAction::Wait(next_check) => next_check,
            _ => now,
        };
        if let Some(replaced) = self.leases.insert(key, lease, next_check) {
            self.on_removed(key, &replaced);
        }
    }

    fn end(&mut self, key: &LeaseKey) {
        if let Some(lease) = self.leases.remove(key) {
            self.on_removed(key, &lease);
        }
    }

    /// Removes a lease from the statistics.
    fn on_removed(&mut self, key: &LeaseKey, lease: &Lease) {
        self.reused.remove(key);
        self.suspects -= usize::from(lease.is_suspect());

        if let Some(stats) = self.stats.get_mut(&key.service) {
            let stats_entry = lease.stats_entry();
            if let Some(since) = lease.due() {
                stats.remove_due(&stats_entry.domain, since, key);
            }
            stats.remove(&stats_entry);
            if stats.is_empty() {
                self.stats.remove(&key.service);
            }
        }
    }

    /// Changes a lease and checks it now, as its deadline may be earlier.
    fn change(&mut self, now: LeaseTime, key: &LeaseKey, change: impl FnOnce(&mut Lease)) {
        self.update(key, change);
        self.leases.check_at(key, now);
    }

    /// Changes a lease, and the statistics with it. A lease that was due for removal is checked
    /// again.
    fn update(&mut self, key: &LeaseKey, change: impl FnOnce(&mut Lease)) {
        let Some(lease) = self.leases.get_mut(key) else {
            return;
        };

        let before = lease.stats_entry();
        let due = lease.due();

        self.suspects -= usize::from(lease.is_suspect());
        lease.enter_term(self.leader_term);
        change(lease);
        self.suspects += usize::from(lease.is_suspect());

        let after = lease.stats_entry();
        if let Some(stats) = self.stats.get_mut(&key.service) {
            if let Some(since) = due {
                stats.remove_due(&before.domain, since, key);
            }
            if before != after {
                stats.replace(&before, &after);
            }
        }

        if due.is_some() {
            self.leases.check_at(key, LeaseTime::default());
        }
    }

    /// Checks the leases whose time has come. Adds suspicions and revivals to `changes`, and marks
    /// expired leases as due for removal.
    fn check_due(&mut self, now: LeaseTime, changes: &mut ExpireLeases) {
        for _ in 0..CHECKS_PER_TICK_MAX {
            if changes.len() >= LEASES_PER_COMMAND_MAX {
                return;
            }
            let Some(key) = self.leases.take_check(now) else {
                return;
            };

            // `update` moves a lease into the current leader term, even with an empty change.
            // Otherwise a new leader would judge the lease by a keepalive from before its term.
            self.update(&key, |_| {});
            let Some(lease) = self.leases.get(&key) else {
                continue;
            };
            match lease.next(now, &self.settings) {
                NextAction::Wait(next_check) => self.leases.check_at(&key, next_check),
                NextAction::Suspect => {
                    self.track_proposal(now, &key, |lease| lease.mark_suspect(now));
                    changes.suspect.push(key);
                }
                NextAction::Revive => {
                    self.track_proposal(now, &key, |lease| lease.mark_proposed(now));
                    changes.revive.push(key);
                }
                NextAction::Expire(_) => self.mark_due(now, key),
            }
        }
    }

    /// Adds the due leases to `changes`, as far as mass-expiry protection and the size of a command
    /// allow.
    fn expire_due(&mut self, now: LeaseTime, changes: &mut ExpireLeases) {
        let unsettled: Vec<ServiceName> = self.unsettled.iter().cloned().collect();
        for service in unsettled {
            let room = LEASES_PER_COMMAND_MAX - changes.len();
            let Some(stats) = self.stats.get_mut(&service) else {
                self.unsettled.remove(&service);
                continue;
            };
            let due = stats.take_due(now, &self.settings, room);
            if stats.is_idle() {
                self.unsettled.remove(&service);
            }

            for key in due {
                let lease = self.leases.get(&key);
                let next = lease.map(|lease| lease.next(now, &self.settings));
                self.track_proposal(now, &key, |lease| lease.mark_expiring(now));
                if let Some(NextAction::Expire(suspect_since)) = next {
                    changes.expire.push(Expiry { key, suspect_since });
                }
            }
        }
    }

    /// Marks a lease as due for removal. Mass-expiry protection may delay the removal.
    fn mark_due(&mut self, now: LeaseTime, key: LeaseKey) {
        self.leases.mark_due(&key);
        let stats = self.stats.get_mut(&key.service);
        let (Some(lease), Some(stats)) = (self.leases.get_mut(&key), stats) else {
            return;
        };

        let since = lease.mark_due(now);
        self.unsettled.insert(key.service.clone());
        stats.add_due(lease.stats_entry().domain, since, lease.ttl(), key);
    }

    /// Records that a change of a lease was proposed. An event will report the result.
    fn track_proposal(&mut self, now: LeaseTime, key: &LeaseKey, mark: impl FnOnce(&mut Lease)) {
        self.leases.check_at(key, now.after(self.settings.retry));
        self.update(key, mark);
    }
}

fn ttl_duration(ttl: Ttl) -> Duration {
    Duration::from_millis(ttl.as_millis())
}
