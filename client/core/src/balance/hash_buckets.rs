//! Maps the hash buckets of sticky calls to groups.

use std::sync::Arc;

use crate::sticky::{BUCKETS, Bucket};

/// Intervals of buckets, in the route's order of buckets.
#[derive(Debug, Default)]
pub(crate) struct HashBuckets {
    /// The end of each interval, exclusive, and the position of its group among the groups that
    /// take calls.
    intervals: Box<[(u16, usize)]>,
}

impl HashBuckets {
    /// `groups` has the weight of each group, and its position among the groups that take calls.
    /// The position is `None` for a group that takes no calls. Its interval is divided among the
    /// other groups by weight, so that their own buckets do not move.
    pub(crate) fn new(groups: &[(u32, Option<usize>)]) -> Self {
        let active: Vec<(u32, usize)> = groups
            .iter()
            .filter_map(|(weight, position)| Some((*weight, (*position)?)))
            .collect();

        let mut intervals = Vec::new();
        let mut start = 0;
        for (end, position) in divide(0, BUCKETS, groups) {
            match position {
                Some(position) => intervals.push((end, position)),
                None => intervals.extend(divide(start, end, &active)),
            }
            start = end;
        }

        Self {
            intervals: intervals.into(),
        }
    }

    /// The position of a bucket's group. `None` if no group takes calls.
    pub(crate) fn group_for_bucket(&self, bucket: Bucket) -> Option<usize> {
        let is_before = |(end, _): &(u16, usize)| *end <= bucket.number();
        let (_, group) = self
            .intervals
            .get(self.intervals.partition_point(is_before))?;
        Some(*group)
    }
}

/// The place of a group in the route's order of buckets. A group that is not in `order` comes last.
pub(crate) fn rank(order: &[Arc<str>], group: &str) -> usize {
    let position = order.iter().position(|name| **name == *group);
    position.unwrap_or(order.len())
}

/// Divides `begin..end` by weight. Returns the end of each part with its group.
fn divide<G: Copy>(start: u16, end: u16, groups: &[(u32, G)]) -> Vec<(u16, G)> {
    let total_weight: u64 = groups.iter().map(|(weight, _)| u64::from(*weight)).sum();
    let mut cumulative = 0;
    let interval_end = |(weight, group): &(u32, G)| {
        cumulative += u64::from(*weight);
        let length = u64::from(end - start) * cumulative / total_weight.max(1);
        (start + length as u16, *group)
    };
    groups.iter().map(interval_end).collect()
}
