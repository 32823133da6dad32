//! Counts requests that the weights would have routed to an unreachable group.
//!
//! These requests fail over to other groups, so without this count a release that refuses every
//! connection would appear to have no errors.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::Rng;
use xxhash_rust::xxh3::xxh3_64;

use crate::balance::hash_buckets::{BucketShare, HashBuckets};
use crate::balance::weighted_round_robin::{Order, WeightedItem, WeightedRoundRobin};
use crate::load_report::{GroupLoad, Loads};
use crate::sticky::Bucket;

/// How long a group must be unreachable before requests count against it. Healthy instances can be
/// briefly disconnected just after becoming ready, or while a connection is replaced.
const GRACE_PERIOD: Duration = Duration::from_secs(2);

/// Tracks unreachable weighted groups across picker rebuilds.
#[derive(Debug, Default)]
pub(crate) struct UnreachableGroups {
    /// When each group became unreachable.
    unreachable_since: BTreeMap<Arc<str>, Instant>,
    round_robin: Option<Arc<WeightedRoundRobin>>,
}

/// Simulates the weighted traffic split as if every group were reachable.
#[derive(Debug)]
pub(crate) struct UnreachableCounter {
    /// One entry per weighted group, which is `None` if the group is reachable.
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
    /// Updates the unreachable groups and, if there are any, returns a counter for the next picker.
    ///
    /// `weights` must be in bucket order.
    pub(crate) fn update(
        &mut self,
        unreachable: &[Arc<str>],
        weights: &[(Arc<str>, u32)],
        loads: &Loads,
        now: Instant,
        rng: &mut impl Rng,
    ) -> Option<UnreachableCounter> {
        self.unreachable_since
            .retain(|group, _| unreachable.contains(group));
        if unreachable.is_empty() {
            return None;
        }

        let mut groups = Vec::new();
        let mut turns = Vec::new();
        let mut buckets = Vec::new();
        for (group, weight) in weights.iter().filter(|(_, weight)| *weight > 0) {
            turns.push(WeightedItem {
                id_hash: xxh3_64(group.as_bytes()),
                weight: *weight,
            });
            buckets.push(BucketShare {
                weight: *weight,
                group: Some(groups.len()),
            });

            if unreachable.contains(group) {
                let unreachable_since = self
                    .unreachable_since
                    .entry(Arc::clone(group))
                    .or_insert(now);
                groups.push(Some(UnreachableGroup {
                    load: loads.group(group),
                    grace_until: *unreachable_since + GRACE_PERIOD,
                }));
            } else {
                groups.push(None);
            }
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
    /// Counts a new request if it would have gone to an unreachable group.
    pub(crate) fn record_request(&self, bucket: Option<Bucket>, now: Instant) {
        let group = match bucket {
            Some(bucket) => self.buckets.group_for_bucket(bucket),
            None => self.round_robin.next(),
        };
        if let Some(Some(group)) = group.and_then(|group| self.groups.get(group))
            && group.grace_until <= now
        {
            group.load.record_unreachable();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::balance::test_support::rng;

    #[test]
    fn unreachable_requests_are_counted_after_a_grace_period_per_outage() {
        let (loads, started) = (Loads::new(&"catalog".into()), Instant::now());
        let weights = [("v0".into(), 0), ("v1".into(), 9_000), ("v2".into(), 1_000)];
        let mut groups = UnreachableGroups::default();
        let mut counted = |unreachable: &[Arc<str>], now| -> u64 {
            if let Some(counter) = groups.update(unreachable, &weights, &loads, now, &mut rng()) {
                (0..100).for_each(|_| counter.record_request(None, now));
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
