//! Stores the leases and schedules their checks.

use std::cmp::Reverse;
#[cfg(test)]
use std::collections::BTreeSet;
use std::collections::binary_heap::PeekMut;
use std::collections::{BinaryHeap, HashMap};

use trimtab_registry::instance::LeaseKey;

use super::clock::LeaseTime;
use crate::instances::lease::state::{Lease, NextCheck};

/// The `checks` heap is compacted when it holds more than two entries per lease plus this many.
const STALE_CHECKS_MAX: usize = 1_024;

#[derive(Debug, Default)]
pub(crate) struct LeaseTable {
    leases: HashMap<LeaseKey, Lease>,
    /// Scheduled checks, earliest first. Entries for removed or rescheduled leases are discarded
    /// lazily.
    checks: BinaryHeap<Reverse<Check>>,
}

/// A scheduled check, ordered by time.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Check {
    at: LeaseTime,
    key: LeaseKey,
}

impl LeaseTable {
    pub(crate) fn len(&self) -> usize {
        self.leases.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    pub(crate) fn get(&self, key: &LeaseKey) -> Option<&Lease> {
        self.leases.get(key)
    }

    pub(crate) fn get_mut(&mut self, key: &LeaseKey) -> Option<&mut Lease> {
        self.leases.get_mut(key)
    }

    /// Inserts a lease and schedules its first check. Returns the lease that it replaced, if any.
    pub(crate) fn insert(
        &mut self,
        key: &LeaseKey,
        mut lease: Lease,
        at: LeaseTime,
    ) -> Option<Lease> {
        lease.next_check = NextCheck::At(at);
        let replaced = self.leases.insert(key.clone(), lease);
        self.add_check(key, at);
        replaced
    }

    pub(crate) fn remove(&mut self, key: &LeaseKey) -> Option<Lease> {
        let lease = self.leases.remove(key)?;
        // Release memory after a large number of leases are removed.
        if self.leases.len() < self.leases.capacity() / 4 {
            self.leases.shrink_to(2 * self.leases.len());
            self.remove_stale_checks();
        }
        Some(lease)
    }

    pub(crate) fn schedule_check(&mut self, key: &LeaseKey, at: LeaseTime) {
        let Some(lease) = self.leases.get_mut(key) else {
            return;
        };
        lease.next_check = NextCheck::At(at);
        self.add_check(key, at);
    }

    fn add_check(&mut self, key: &LeaseKey, at: LeaseTime) {
        self.checks.push(Reverse(Check {
            at,
            key: key.clone(),
        }));
        if self.checks.len() > 2 * self.leases.len() + STALE_CHECKS_MAX {
            self.remove_stale_checks();
        }
    }

    /// Marks a lease as due for removal, canceling its scheduled check.
    pub(crate) fn mark_due(&mut self, key: &LeaseKey) {
        if let Some(lease) = self.leases.get_mut(key) {
            lease.next_check = NextCheck::Due;
        }
    }

    /// Pops the next check scheduled at or before `now`. The caller must reschedule the lease or
    /// mark it as due.
    pub(crate) fn take_check(&mut self, now: LeaseTime) -> Option<LeaseKey> {
        while let Some(next) = self.checks.peek_mut()
            && next.0.at <= now
        {
            let Reverse(check) = PeekMut::pop(next);
            if is_current(&self.leases, &check) {
                return Some(check.key);
            }
        }
        None
    }

    /// Rebuilds the heap with one entry per scheduled lease. Filtering with `is_current` wouldn't
    /// remove duplicates.
    fn remove_stale_checks(&mut self) {
        let leases = self.leases.iter();
        let checks = leases.filter_map(|(key, lease)| match lease.next_check {
            NextCheck::At(at) => Some(Reverse(Check {
                at,
                key: key.clone(),
            })),
            NextCheck::Due => None,
        });
        self.checks = checks.collect();
    }

    #[cfg(test)]
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&LeaseKey, &Lease)> {
        self.leases.iter()
    }

    #[cfg(test)]
    pub(crate) fn next_checks(&self) -> Vec<(LeaseTime, &Lease)> {
        let checks = self.checks.iter().map(|Reverse(check)| check);
        let checks: BTreeSet<_> = checks
            .filter(|check| is_current(&self.leases, check))
            .collect();
        checks
            .into_iter()
            .map(|check| (check.at, &self.leases[&check.key]))
            .collect()
    }
}

fn is_current(leases: &HashMap<LeaseKey, Lease>, check: &Check) -> bool {
    let lease = leases.get(&check.key);
    lease.is_some_and(|lease| lease.next_check == NextCheck::At(check.at))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use trimtab_registry::name::{InstanceId, ServiceName, Zone};
    use trimtab_registry::revision::Revision;

    use super::*;
    use crate::instances::lease::state::{LeaderTerm, LeaseGrant};

    /// If duplicates survived compaction, every new check would trigger another full scan.
    #[test]
    fn duplicate_checks_do_not_accumulate() {
        let key = LeaseKey {
            service: ServiceName::parse("cart").expect("valid"),
            instance: InstanceId::parse("a").expect("valid"),
            lease: Revision(1),
        };
        let grant = LeaseGrant {
            ttl: Duration::from_secs(3),
            zone: Zone::parse("").expect("valid"),
            leaving: false,
            suspect_since: None,
        };
        let (mut table, now) = (LeaseTable::default(), LeaseTime::default());
        table.insert(&key, Lease::new(now, LeaderTerm::default(), grant), now);
        for _ in 0..3 * STALE_CHECKS_MAX {
            table.schedule_check(&key, now);
        }
        assert!(table.checks.len() <= STALE_CHECKS_MAX + 2);
        assert_eq!(table.take_check(now), Some(key));
    }
}
