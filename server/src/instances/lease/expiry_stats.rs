//! Per-service lease statistics for mass-expiry protection, broken down by zone and replica.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use trimtab_registry::instance::LeaseKey;
use trimtab_registry::name::{ServiceName, Zone};
use trimtab_registry::replica::ReplicaId;

use super::LeaseSettings;
use super::clock::LeaseTime;
use crate::instances::lease::mass_expiry_guard::{MassExpiry, Scope, Tally};

/// One lease's contribution to the statistics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StatsEntry {
    /// The lease's failure domain. `None` if the instance is draining or the leader has already
    /// proposed removing it.
    pub(crate) domain: Option<FailureDomain>,
    /// Whether the instance has stopped sending keepalives.
    pub(crate) stale: bool,
}

/// A service's leases that share a zone and are renewed through the same replica.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FailureDomain {
    pub(crate) zone: Zone,
    pub(crate) source: KeepaliveSource,
}

/// The replica that received a lease's latest keepalive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KeepaliveSource(ReplicaId);

impl KeepaliveSource {
    /// The lease was granted in this term and hasn't been renewed yet. Zero is safe as a sentinel
    /// because it is never a replica ID.
    pub(crate) const NONE_YET: Self = Self(ReplicaId::NONE);
    /// The lease predates this term and hasn't been renewed during it.
    pub(crate) const NONE_IN_TERM: Self = Self(ReplicaId(u64::MAX));

    pub(crate) fn via_replica(replica: ReplicaId) -> Self {
        Self(replica)
    }

    pub(crate) fn replica(self) -> Option<ReplicaId> {
        let is_replica = self != Self::NONE_YET && self != Self::NONE_IN_TERM;
        is_replica.then_some(self.0)
    }
}

impl FailureDomain {
    fn is_in(&self, scope: &Scope) -> bool {
        self.scopes().any(|other| other == *scope)
    }

    /// Returns the scopes that contain this domain: the service, plus the zone and keepalive source
    /// if known.
    fn scopes(&self) -> impl Iterator<Item = Scope> {
        let by_replica = match self.source {
            KeepaliveSource::NONE_IN_TERM => Some(Scope::NoKeepaliveInTerm),
            source => source.replica().map(Scope::Replica),
        };
        let has_zone = !self.zone.as_str().is_empty();
        let zone = has_zone.then(|| Scope::Zone(self.zone.clone()));
        [Some(Scope::Service), zone, by_replica]
            .into_iter()
            .flatten()
    }
}

/// The state of mass-expiry protection for one scope. It can remain after the protection times out.
#[derive(Clone, Copy, Debug)]
struct Protection {
    since: LeaseTime,
    /// When the number of stale leases dropped back below the threshold.
    recovered_at: Option<LeaseTime>,
}

impl Protection {
    fn times_out_at(&self, settings: &LeaseSettings) -> LeaseTime {
        self.since.after(settings.mass_expiry_hold)
    }
}

/// Lease statistics for one service.
///
/// Mass-expiry protection counts stale leases rather than expired leases, so it sees the whole
/// outage before the first removal. When instances fail together, their last keepalives are at most
/// a third of the TTL apart. Each lease becomes suspect after two thirds of the TTL, so all of them
/// are stale by the time the first lease expires.
#[derive(Debug, Default)]
pub(crate) struct ExpiryStats {
    leases: u32,
    tallies: BTreeMap<Scope, Tally>,
    /// Leases due for removal, ordered by when they became due.
    due: BTreeMap<Option<FailureDomain>, BTreeSet<(LeaseTime, LeaseKey)>>,
    protections: BTreeMap<Scope, Protection>,
    /// The longest TTL among the leases due for removal. Once the network recovers, a live instance
    /// may take this long to send a keepalive.
    longest_ttl: Duration,
}

impl ExpiryStats {
    pub(crate) fn add(&mut self, stats_entry: &StatsEntry) {
        self.leases += 1;
        self.increment_tallies(stats_entry);
    }

    pub(crate) fn remove(&mut self, stats_entry: &StatsEntry) {
        self.leases -= 1;
        self.decrement_tallies(stats_entry);
    }

    /// Replaces a lease's entry. The lease must not be due for removal.
    pub(crate) fn replace(&mut self, before: &StatsEntry, after: &StatsEntry) {
        self.decrement_tallies(before);
        self.increment_tallies(after);
    }

    fn increment_tallies(&mut self, stats_entry: &StatsEntry) {
        for scope in stats_entry.domain.iter().flat_map(FailureDomain::scopes) {
            let tally = self.tallies.entry(scope).or_default();
            tally.leases += 1;
            tally.stale += u32::from(stats_entry.stale);
        }
    }

    fn decrement_tallies(&mut self, stats_entry: &StatsEntry) {
        for scope in stats_entry.domain.iter().flat_map(FailureDomain::scopes) {
            let Some(tally) = self.tallies.get_mut(&scope) else {
                continue;
            };
            tally.leases -= 1;
            tally.stale -= u32::from(stats_entry.stale);
            if tally.leases == 0 {
                self.tallies.remove(&scope);
            }
        }
    }

    fn tally(&self, scope: &Scope) -> Tally {
        self.tallies.get(scope).copied().unwrap_or_default()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.leases == 0
    }

    pub(crate) fn add_due(
        &mut self,
        domain: Option<FailureDomain>,
        since: LeaseTime,
        ttl: Duration,
        key: LeaseKey,
    ) {
        self.longest_ttl = self.longest_ttl.max(ttl);
        self.due.entry(domain).or_default().insert((since, key));
    }

    pub(crate) fn remove_due(
        &mut self,
        domain: &Option<FailureDomain>,
        since: LeaseTime,
        key: &LeaseKey,
    ) {
        if let Some(due) = self.due.get_mut(domain) {
            due.remove(&(since, key.clone()));
            if due.is_empty() {
                self.due.remove(domain);
            }
        }
    }

    #[cfg(test)]
    pub(crate) fn tallies(&self) -> &BTreeMap<Scope, Tally> {
        &self.tallies
    }

    #[cfg(test)]
    pub(crate) fn due_count(&self) -> usize {
        self.due.values().map(BTreeSet::len).sum()
    }

    /// Returns `true` if no lease is due for removal and no scope has mass-expiry protection.
    pub(crate) fn is_idle(&self) -> bool {
        self.due.is_empty() && self.protections.is_empty()
    }

    /// Clears all protections and returns the leases that were due for removal.
    pub(crate) fn reset(&mut self) -> Vec<LeaseKey> {
        self.protections.clear();
        self.longest_ttl = Duration::ZERO;
        let due = std::mem::take(&mut self.due).into_values().flatten();
        due.map(|(_, key)| key).collect()
    }

    /// Takes up to `count` leases that are due for removal. A lease under mass-expiry protection is
    /// only taken once its removal has been delayed for the maximum time.
    pub(crate) fn take_due(
        &mut self,
        now: LeaseTime,
        settings: &LeaseSettings,
        count: usize,
    ) -> Vec<LeaseKey> {
        self.update_protections(now, settings);

        let mut taken = Vec::new();
        let mut due = std::mem::take(&mut self.due);
        for (domain, leases) in &mut due {
            let is_protected = domain
                .as_ref()
                .is_some_and(|domain| self.is_protected(domain, now, settings));
            while taken.len() < count
                && let Some((since, _)) = leases.first()
                && *since < now
                && (!is_protected || since.after(settings.mass_expiry_hold) <= now)
            {
                taken.extend(leases.pop_first().map(|(_, key)| key));
            }
        }

        due.retain(|_, leases| !leases.is_empty());
        self.due = due;
        if self.due.is_empty() {
            self.longest_ttl = Duration::ZERO;
        }
        taken
    }

    /// Returns `true` if any scope containing `domain` is under active protection.
    fn is_protected(
        &self,
        domain: &FailureDomain,
        now: LeaseTime,
        settings: &LeaseSettings,
    ) -> bool {
        domain
            .scopes()
            .filter_map(|scope| self.protections.get(&scope))
            .any(|protection| protection.times_out_at(settings) > now)
    }

    /// Starts or lifts protection for each scope, based on its current tally.
    fn update_protections(&mut self, now: LeaseTime, settings: &LeaseSettings) {
        if settings.mass_expiry_hold.is_zero() {
            return;
        }

        let with_due_leases: BTreeSet<Scope> = self
            .due
            .keys()
            .flatten()
            .flat_map(FailureDomain::scopes)
            .collect();
        let protected = self.protections.keys().cloned();
        let scopes: BTreeSet<Scope> = protected.chain(with_due_leases.iter().cloned()).collect();

        let service = self.tally(&Scope::Service);
        for scope in scopes {
            let tally = self.tally(&scope);
            let is_mass_loss = tally.is_mass_loss(&scope, service);
            let has_due_leases = with_due_leases.contains(&scope);

            let Some(protection) = self.protections.get_mut(&scope) else {
                if is_mass_loss && has_due_leases {
                    let protection = Protection {
                        since: now,
                        recovered_at: None,
                    };
                    self.protections.insert(scope, protection);
                }
                continue;
            };

            let has_timed_out = protection.times_out_at(settings) <= now;
            if is_mass_loss {
                protection.recovered_at = None;
                // Lift the protection if it has no removals left to delay. However, keep the record
                // of a protection that has timed out, so that the same outage can't start a new
                // protection.
                if !has_due_leases && !has_timed_out {
                    self.protections.remove(&scope);
                }
                continue;
            }

            // The scope is back below the threshold. Protect it for one more TTL, so that the
            // remaining instances have time to send a keepalive.
            let recovered_at = *protection.recovered_at.get_or_insert(now);
            if has_timed_out || !has_due_leases || recovered_at.after(self.longest_ttl) <= now {
                self.protections.remove(&scope);
            }
        }
    }

    /// Returns the active mass-expiry protections. Scopes overlap, so a protection is omitted if
    /// earlier entries in the list already cover all of its leases.
    pub(crate) fn mass_expiries(
        &self,
        service: &ServiceName,
        now: LeaseTime,
        settings: &LeaseSettings,
    ) -> Vec<MassExpiry> {
        let mut by_scope: BTreeMap<Scope, Vec<(&FailureDomain, usize)>> = BTreeMap::new();
        for (domain, due) in &self.due {
            let Some(domain) = domain else { continue };
            for scope in domain.scopes() {
                by_scope.entry(scope).or_default().push((domain, due.len()));
            }
        }

        let mut covered_domains: BTreeSet<&FailureDomain> = BTreeSet::new();
        let mut mass_expiries = Vec::new();
        for (scope, protection) in &self.protections {
            let mut end = protection.times_out_at(settings);
            if let Some(recovered_at) = protection.recovered_at {
                end = end.min(recovered_at.after(self.longest_ttl));
            }
            let ends_in = end.since(now);

            let delayed = by_scope.remove(scope).unwrap_or_default();
            let is_new = delayed
                .iter()
                .any(|(domain, _)| !covered_domains.contains(domain));
            if ends_in.is_zero() || !is_new {
                continue;
            }
            covered_domains.extend(delayed.iter().map(|(domain, _)| domain));

            let tally = self.tally(scope);
            mass_expiries.push(MassExpiry {
                service: service.clone(),
                scope: scope.clone(),
                delayed: delayed.iter().map(|(_, count)| count).sum(),
                stale: tally.stale,
                leases: tally.leases,
                common: common_scopes(scope, delayed.iter().map(|(domain, _)| *domain)),
                age: now.since(protection.since),
                ends_in,
                is_recovering: protection.recovered_at.is_some(),
            });
        }
        mass_expiries
    }
}

/// Returns the scopes shared by all `domains`, other than `excluded` and the service itself.
fn common_scopes<'a>(
    excluded: &Scope,
    mut domains: impl Iterator<Item = &'a FailureDomain>,
) -> Vec<Scope> {
    let mut shared: Vec<Scope> = domains
        .next()
        .into_iter()
        .flat_map(FailureDomain::scopes)
        .collect();
    shared.retain(|scope| scope != excluded && *scope != Scope::Service);
    for domain in domains {
        shared.retain(|scope| domain.is_in(scope));
    }
    shared
}
