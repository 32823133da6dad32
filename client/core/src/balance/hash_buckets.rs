//! Maps sticky routing buckets to groups.

use std::sync::Arc;

use crate::sticky::{BUCKETS, Bucket};

/// Contiguous bucket ranges, laid out in the route's bucket order.
#[derive(Debug, Default)]
pub(crate) struct HashBuckets {
    /// Each range's exclusive end, and the index of the active group that owns it.
    ranges: Box<[(u16, usize)]>,
}

impl HashBuckets {
    /// Assigns bucket ranges, given each group's weight and its index among the active groups.
    /// The index is `None` for a group that can't receive traffic. The active groups keep their own
    /// buckets, and divide that group's buckets among themselves by weight.
    pub(crate) fn new(groups: &[(u32, Option<usize>)]) -> Self {
        let active: Vec<(u32, usize)> = groups
            .iter()
            .filter_map(|(weight, position)| Some((*weight, (*position)?)))
            .collect();

        let mut ranges = Vec::new();
        let mut start = 0;
        for (end, position) in divide(0, BUCKETS, groups) {
            match position {
                Some(position) => ranges.push((end, position)),
                None => ranges.extend(divide(start, end, &active)),
            }
            start = end;
        }

        Self {
            ranges: ranges.into(),
        }
    }

    /// Returns the index of the group that owns `bucket`, or `None` if no group is active.
    pub(crate) fn group_for_bucket(&self, bucket: Bucket) -> Option<usize> {
        let is_before = |(end, _): &(u16, usize)| *end <= bucket.number();
        let (_, group) = self.ranges.get(self.ranges.partition_point(is_before))?;
        Some(*group)
    }
}

/// Returns a group's position in the route's bucket order. Unlisted groups sort last.
pub(crate) fn rank(order: &[Arc<str>], group: &str) -> usize {
    let position = order.iter().position(|name| **name == *group);
    position.unwrap_or(order.len())
}

/// Splits `start..end` by weight, returning each subrange's end and its group.
fn divide<G: Copy>(start: u16, end: u16, groups: &[(u32, G)]) -> Vec<(u16, G)> {
    let total_weight: u64 = groups.iter().map(|(weight, _)| u64::from(*weight)).sum();
    let mut cumulative = 0;
    let range_end = |(weight, group): &(u32, G)| {
        cumulative += u64::from(*weight);
        let length = u64::from(end - start) * cumulative / total_weight.max(1);
        (start + length as u16, *group)
    };
    groups.iter().map(range_end).collect()
}
