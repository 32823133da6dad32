//! Counts the calls that the weights give to groups that cannot be reached.
//!
//! Other groups take these calls. Without this count, a release that accepts no connections would
//! have no failures.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::Rng;
use xxhash_rust::xxh3::xxh3_64;

use crate::balance::hash_buckets::HashBuckets;
use crate::balance::weighted_round_robin::{Order, WeightedRoundRobin};
use crate::load_report::{GroupLoad, Loads};
use crate::sticky::Bucket;

/// Calls count after a group could not be reached for this time. A healthy instance is disconnected
/// for a moment when it has just become ready, or when it replaces an old connection.
const GRACE_PERIOD: Duration = Duration::from_secs(2);

/// The groups with weight that cannot be reached. It outlives the pickers.
#[derive(Debug, Default)]
pub(crate) struct UnreachableGroups {
    /// The time since which each of these groups cannot be reached.
    since: BTreeMap<Arc<str>, Instant>,
    round_robin: Option<Arc<WeightedRoundRobin>>,
}

/// Divides calls by the weights, as if all groups could be reached.
#[derive(Debug)]
pub(crate) struct UnreachableCounter {
    /// One entry for each group with weight. The entry is `None` if the group can be reached.
    groups: Box<[Option<UnreachableGroup>]>,
    round_robin: Arc<WeightedRoundRobin>,
    buckets: HashBuckets,
}

#[derive(Debug)]
struct UnreachableGroup {
    load: Arc<GroupLoad>,
    grace_until: Instant,
}

impl UnreachableGroups {
    /// Sets the groups that cannot be reached. Returns the counter for the next picker, if there
    /// are any. `weights` are in the order of buckets.
    pub(crate) fn update(
        &mut self,
        unreachable: &[Arc<str>],
        weights: &[(Arc<str>, u32)],
        loads: &Loads,
        now: Instant,
        rng: &mut impl Rng,
    ) -> Option<UnreachableCounter> {
        self.since.retain(|group, _| unreachable.contains(group));
        if unreachable.is_empty() {
            return None;
        }

        let mut groups = Vec::new();
        let mut turns = Vec::new();
        let mut buckets = Vec::new();
        for (group, weight) in weights.iter().filter(|(_, weight)| *weight > 0) {
            turns.push((xxh3_64(group.as_bytes()), *weight));
            buckets.push((*weight, Some(groups.len())));
            groups.push(unreachable.contains(group).then(|| {
                let since = self.since.entry(Arc::clone(group)).or_insert(now);
                UnreachableGroup {
                    load: loads.group(group),
                    grace_until: *since + GRACE_PERIOD,
                }
            }));
        }

        Some(UnreachableCounter {
            groups: groups.into(),
            round_robin: WeightedRoundRobin::reuse_or_rebuild(
                &mut self.round_robin,
                turns,
                Order::Even,
                rng,
            ),
            buckets: HashBuckets::new(&buckets),
        })
    }
}

impl UnreachableCounter {
    /// Counts a new call, if it belongs to a group that cannot be reached.
    pub(crate) fn count(&self, bucket: Option<Bucket>, now: Instant) {
        let group = match bucket {
            Some(bucket) => self.buckets.group_for_bucket(bucket),
            None => self.round_robin.next(),
        };
        if let Some(Some(group)) = group.and_then(|group| self.groups.get(group))
            && group.grace_until <= now
        {
            group.load.request_unreachable();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::balance::test_support::rng;

    #[test]
    fn share_of_a_group_counts_after_the_grace_of_each_outage() {
        let (loads, started) = (Loads::new(&"catalog".into()), Instant::now());
        let weights = [("v0".into(), 0), ("v1".into(), 9_000), ("v2".into(), 1_000)];
        let mut groups = UnreachableGroups::default();
        let mut counted = |unreachable: &[Arc<str>], now| -> u64 {
            if let Some(counter) = groups.update(unreachable, &weights, &loads, now, &mut rng()) {
                (0..100).for_each(|_| counter.count(None, now));
            }
            let reports = loads.report(now, false).into_iter();
            let v2_report = reports.filter(|report| &*report.group == "v2");
            v2_report.map(|report| report.counts.unreachable).sum()
        };
        let v2 = ["v2".into()];
        assert_eq!(counted(&v2, started), 0);
        assert_eq!(counted(&v2, started + GRACE_PERIOD), 10);
        assert_eq!(counted(&[], started + GRACE_PERIOD), 0);
        assert_eq!(counted(&v2, started + 2 * GRACE_PERIOD), 0);
    }
}
