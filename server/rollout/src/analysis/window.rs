//! Sums of counts by name, over the last intervals.

use std::collections::{BTreeMap, VecDeque};

pub(crate) type Counts = BTreeMap<String, u64>;

/// A sliding window. Names without counts in it take no memory.
#[derive(Debug)]
pub(crate) struct Window {
    length: usize,
    intervals: VecDeque<Counts>,
    sums: Counts,
}

impl Window {
    /// Creates a window of so many intervals.
    pub(crate) fn new(length: u32) -> Self {
        Self {
            length: length as usize,
            intervals: VecDeque::new(),
            sums: Counts::new(),
        }
    }

    pub(crate) fn push(&mut self, counts: Counts) {
        for (name, count) in counts.iter().filter(|(_, count)| **count > 0) {
            let sum = self.sums.entry(name.clone()).or_default();
            *sum = sum.saturating_add(*count);
        }
        self.intervals.push_back(counts);
        if self.intervals.len() > self.length {
            for (name, count) in self.intervals.pop_front().unwrap_or_default() {
                match self.sums.get_mut(&name) {
                    Some(sum) if *sum > count => *sum -= count,
                    _ => drop(self.sums.remove(&name)),
                }
            }
        }
    }

    pub(crate) fn sum(&self, name: &str) -> u64 {
        self.sums.get(name).copied().unwrap_or(0)
    }

    /// The names with their sums, the largest first.
    pub(crate) fn ranked(&self) -> Vec<(&str, u64)> {
        let sums = self.sums.iter().map(|(name, sum)| (name.as_str(), *sum));
        let mut ranked: Vec<_> = sums.collect();
        ranked.sort_by_key(|(_, sum)| std::cmp::Reverse(*sum));
        ranked
    }
}
