//! Maps sticky routing buckets to groups.

use std::sync::Arc;

use crate::sticky::{BUCKETS, Bucket};

/// Contiguous bucket ranges, laid out in the route's bucket order.
#[derive(Debug, Default)]
pub(crate) struct HashBuckets {
    ranges: Box<[BucketRange]>,
}

/// A group's share of the buckets.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BucketShare {
    pub(crate) weight: u32,
    /// The group's index among the active groups, or `None` if it can't receive traffic.
    pub(crate) group: Option<usize>,
}

/// A run of buckets that starts where the previous one ends.
#[derive(Debug)]
struct BucketRange {
    /// Exclusive.
    end: u16,
    /// See [`BucketShare::group`].
    group: Option<usize>,
}

impl HashBuckets {
    /// Assigns a range of buckets to each share, in order.
    ///
    /// If a group can't receive traffic, the active groups keep their own buckets and divide that
    /// group's buckets among themselves by weight.
    pub(crate) fn new(shares: &[BucketShare]) -> Self {
        let active_shares: Vec<BucketShare> = shares
            .iter()
            .filter(|share| share.group.is_some())
            .copied()
            .collect();

        let mut ranges = Vec::new();
        let mut start = 0;
        for range in divide(0, BUCKETS, shares) {
            let end = range.end;
            if range.group.is_some() {
                ranges.push(range);
            } else {
                ranges.extend(divide(start, end, &active_shares));
            }
            start = end;
        }

        Self {
            ranges: ranges.into(),
        }
    }

    /// Returns the index of the group that owns `bucket`, or `None` if no group is active.
    pub(crate) fn group_for_bucket(&self, bucket: Bucket) -> Option<usize> {
        let index = self
            .ranges
            .partition_point(|range| range.end <= bucket.number());
        self.ranges.get(index)?.group
    }
}

/// Returns a group's position in the route's bucket order. Unlisted groups sort last.
pub(crate) fn rank(order: &[Arc<str>], group: &str) -> usize {
    let position = order.iter().position(|name| **name == *group);
    position.unwrap_or(order.len())
}

/// Splits `start..end` into one range per share, in proportion to their weights.
fn divide(start: u16, end: u16, shares: &[BucketShare]) -> Vec<BucketRange> {
    let total_weight: u64 = shares.iter().map(|share| u64::from(share.weight)).sum();

    let mut ranges = Vec::with_capacity(shares.len());
    let mut cumulative_weight = 0;
    for share in shares {
        cumulative_weight += u64::from(share.weight);
        let offset = u64::from(end - start) * cumulative_weight / total_weight.max(1);
        ranges.push(BucketRange {
            end: start + offset as u16,
            group: share.group,
        });
    }
    ranges
}
