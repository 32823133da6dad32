//! Decides which leases become suspect, are revived or expire (pure).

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

/// Maximum number of leases checked per call to [`Leases::propose`]. Checking this many takes tens
/// of milliseconds. After an election, every lease needs checking, so the work is spread over
/// several calls.
const CHECKS_PER_TICK_MAX: usize = 16_384;

/// Maximum number of leases per command, which limits how long applying one blocks other changes.
pub(super) const LEASES_PER_COMMAND_MAX: usize = 512;

/// The leases of all instances.
///
/// Only the leader proposes expiries, but every replica tracks every lease so that it can take
/// over.
#[derive(Debug, Default)]
pub struct Leases {
    settings: LeaseSettings,
    /// The current Raft term, if this replica is the leader.
    raft_term: Option<u64>,
    leader_term: LeaderTerm,
    /// All leases, each with its next scheduled check. A routine keepalive doesn't reschedule the
    /// check. Instead, the check finds that the lease was renewed and schedules a later check.
    pub(super) leases: LeaseTable,
    /// Number of leases that are suspect in the applied state.
    suspects: usize,
    /// Leases whose address has since been registered by another process.
    displaced: BTreeSet<LeaseKey>,
    pub(super) stats: HashMap<ServiceName, ExpiryStats>,
    /// Services that have leases due for removal or are under mass-expiry protection.
    pub(super) unsettled: BTreeSet<ServiceName>,
}

impl Leases {
    /// Creates an empty set of leases in the follower role.
    pub fn new(settings: LeaseSettings) -> Self {
        Self {
            settings,
            ..Self::default()
        }
    }

    pub fn len(&self) -> usize {
        self.leases.len()
    }

    /// Returns the number of leases that are suspect in the applied state.
    pub fn suspects(&self) -> usize {
        self.suspects
    }

    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// Updates the leases from an applied event.
    ///
    /// Call this before responding to the proposer, because an instance may send a keepalive as
    /// soon as it receives its lease.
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
                self.update_and_recheck(now, key, |lease| lease.on_suspected(*since));
            }
            Event::LeaseRevived { key } => self.update_and_recheck(now, key, Lease::on_revived),
            Event::LeaseEnded { key } => self.end(key),
            Event::AddressReused { key } => self.on_address_reused(now, key.clone()),
            Event::ServiceChanged(_)
            | Event::ServiceEnded(..)
            | Event::ClusterChanged(_)
            | Event::RouteChanged(_)
            | Event::InstancesChanged(_)
            | Event::GroupRetiring { .. } => {}
        }
    }

    /// Rebuilds the leases from `registry` on startup or after installing a snapshot, treating each
    /// as renewed at `now`.
    pub fn reset(&mut self, now: LeaseTime, registry: &Registry) {
        *self = Self {
            raft_term: self.raft_term,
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

        for key in registry.displaced_leases() {
            self.on_address_reused(now, key);
        }
    }

    /// Becomes the leader for `term`.
    ///
    /// Every lease gets a full TTL from `now`, unless another process has registered its address.
    pub fn become_leader(&mut self, now: LeaseTime, term: u64) {
        self.become_follower();
        self.raft_term = Some(term);
        self.leader_term.since = now;
        for key in std::mem::take(&mut self.displaced) {
            self.on_address_reused(now, key);
        }
    }

    /// Returns the leases whose address has since been registered by another process.
    ///
    /// These must be renewed within `address_grace`, and again after every leader change.
    pub fn displaced_leases(&self) -> &BTreeSet<LeaseKey> {
        &self.displaced
    }

    /// Steps down as the leader, canceling any mass-expiry protection.
    pub fn become_follower(&mut self) {
        self.raft_term = None;
        self.leader_term.number += 1;
        for service in std::mem::take(&mut self.unsettled) {
            let Some(stats) = self.stats.get_mut(&service) else {
                continue;
            };
            for key in stats.reset() {
                // This lease was waiting to be removed, so it has no scheduled check. Schedule one
                // at the earliest possible time, so that the lease is reevaluated right away if
                // this replica is reelected.
                self.leases.schedule_check(&key, LeaseTime::default());
            }
        }
    }

    /// Renews leases whose keepalives arrived through replica `via`, and returns the unknown keys.
    ///
    /// The result is only reliable on the leader, because a follower may not have applied every
    /// acknowledged registration yet.
    pub fn renew(&mut self, now: LeaseTime, via: ReplicaId, keys: &[LeaseKey]) -> Vec<LeaseKey> {
        let mut lost = Vec::new();
        for key in keys {
            let Some(lease) = self.leases.get_mut(key) else {
                lost.push(key.clone());
                continue;
            };
            // Fast path: most keepalives only update the renewal time and don't affect the
            // statistics.
            if lease.is_steady(self.leader_term, via) {
                lease.renew(now, via);
                continue;
            }

            let was_stale = lease.is_stale();
            self.update(key, |lease| lease.renew(now, via));
            // A stale lease may need reviving, so check it immediately.
            if was_stale {
                self.leases.schedule_check(key, now);
            }
        }
        lost
    }

    /// Starts the grace period for leases whose keepalive stream to replica `via` broke.
    ///
    /// Leases that were last renewed through a different replica are unaffected.
    pub fn on_stream_closed(&mut self, now: LeaseTime, via: ReplicaId, keys: &[LeaseKey]) {
        for key in keys {
            self.require_renewal(key, now.after(self.settings.break_grace), Some(via));
        }
    }

    /// Returns the next command to propose, if any.
    ///
    /// Commands are limited in size, so call this again promptly in case more changes are pending.
    /// A lease isn't proposed again until the command is applied or `retry` has elapsed.
    pub fn propose(&mut self, now: LeaseTime) -> Option<Command> {
        let mut changes = ExpireLeases {
            term: self.raft_term?,
            ..ExpireLeases::default()
        };
        self.run_scheduled_checks(now, &mut changes);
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

    pub(crate) fn staleness(&self, now: LeaseTime, key: &LeaseKey) -> Option<Staleness> {
        self.leases.get(key).map(|lease| lease.staleness(now))
    }

    fn on_address_reused(&mut self, now: LeaseTime, key: LeaseKey) {
        self.require_renewal(&key, now.after(self.settings.address_grace), None);
        self.displaced.insert(key);
    }

    /// Requires a keepalive before `deadline`, bringing the lease's next check forward if
    /// necessary.
    fn require_renewal(&mut self, key: &LeaseKey, deadline: LeaseTime, via: Option<ReplicaId>) {
        let mut must_reschedule = false;
        self.update(key, |lease| {
            let is_check_too_late = matches!(lease.next_check, NextCheck::At(at) if at > deadline);
            let is_required = lease.require_renewal(deadline, via);
            must_reschedule = is_required && is_check_too_late;
        });
        if must_reschedule {
            self.leases.schedule_check(key, deadline);
        }
    }

    fn grant(&mut self, now: LeaseTime, key: &LeaseKey, grant: LeaseGrant) {
        let lease = Lease::new(now, self.leader_term, grant);
        self.suspects += usize::from(lease.is_suspect());
        let stats = self.stats.entry(key.service.clone()).or_default();
        stats.add(&lease.stats_entry());

        let next_check = match lease.next_action(now, &self.settings) {
            NextAction::Wait(next_check) => next_check,
            NextAction::Suspect | NextAction::Revive | NextAction::Expire(_) => now,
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
        self.displaced.remove(key);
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

    /// Modifies a lease and schedules an immediate check, since its deadline may have moved
    /// earlier.
    fn update_and_recheck(
        &mut self,
        now: LeaseTime,
        key: &LeaseKey,
        change: impl FnOnce(&mut Lease),
    ) {
        self.update(key, change);
        self.leases.schedule_check(key, now);
    }

    /// Modifies a lease, keeping the statistics in sync. A lease that was due for removal is
    /// scheduled to be checked again.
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
            self.leases.schedule_check(key, LeaseTime::default());
        }
    }

    /// Runs the checks scheduled up to `now`, adding suspect and revived leases to `changes` and
    /// marking expired ones as due for removal.
    fn run_scheduled_checks(&mut self, now: LeaseTime, changes: &mut ExpireLeases) {
        for _ in 0..CHECKS_PER_TICK_MAX {
            if changes.len() >= LEASES_PER_COMMAND_MAX {
                return;
            }
            let Some(key) = self.leases.take_check(now) else {
                return;
            };

            // Move the lease into the current term, so that time before this leader's election
            // doesn't count against the TTL. `update` does that on every call, hence the empty
            // closure.
            self.update(&key, |_| {});
            let Some(lease) = self.leases.get(&key) else {
                continue;
            };
            match lease.next_action(now, &self.settings) {
                NextAction::Wait(next_check) => self.leases.schedule_check(&key, next_check),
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

    /// Adds due leases to `changes`, subject to mass-expiry protection and the command size limit.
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
                let next = lease.map(|lease| lease.next_action(now, &self.settings));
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

    /// Marks a lease as having a proposal in flight, and schedules a retry in case the proposal is
    /// lost.
    fn track_proposal(&mut self, now: LeaseTime, key: &LeaseKey, mark: impl FnOnce(&mut Lease)) {
        self.leases
            .schedule_check(key, now.after(self.settings.retry));
        self.update(key, mark);
    }
}

fn ttl_duration(ttl: Ttl) -> Duration {
    Duration::from_millis(ttl.as_millis())
}
