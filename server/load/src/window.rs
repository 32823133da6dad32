//! Sliding windows over the last intervals.

use std::collections::{BTreeMap, VecDeque, vec_deque};

use crate::rate::Rate;

/// The values of the last intervals.
#[derive(Debug)]
pub struct Window<T> {
    length: usize,
    values: VecDeque<T>,
}

/// Sums of rates by name, over the last intervals. Names without calls in it take no memory.
#[derive(Debug)]
pub struct RateWindow<K> {
    intervals: Window<Vec<(K, Rate)>>,
    sums: BTreeMap<K, Rate>,
}

impl<T> Window<T> {
    /// Creates a window of so many intervals.
    pub fn new(length: u32) -> Self {
        Self {
            length: length as usize,
            values: VecDeque::new(),
        }
    }

    /// Adds an interval. Returns the one that leaves the window.
    pub fn push(&mut self, value: T) -> Option<T> {
        self.values.push_back(value);
        (self.values.len() > self.length).then(|| self.values.pop_front())?
    }

    /// The values, oldest first.
    pub fn iter(&self) -> vec_deque::Iter<'_, T> {
        self.values.iter()
    }

    /// The newest value, to join an interval with it.
    pub fn newest_mut(&mut self) -> Option<&mut T> {
        self.values.back_mut()
    }

    /// Whether it has all its intervals.
    pub fn is_full(&self) -> bool {
        self.values.len() == self.length
    }

    /// Removes all intervals.
    pub fn clear(&mut self) {
        self.values.clear();
    }
}

impl<K: Clone + Ord> RateWindow<K> {
    /// Creates a window of so many intervals.
    pub fn new(length: u32) -> Self {
        Self {
            intervals: Window::new(length),
            sums: BTreeMap::new(),
        }
    }

    /// Adds an interval.
    pub fn push(&mut self, mut rates: Vec<(K, Rate)>) {
        rates.retain(|(_, rate)| *rate != Rate::default());
        for (name, rate) in &rates {
            let sum = self.sums.entry(name.clone()).or_default();
            *sum = sum.merge(*rate);
        }
        for (name, old) in self.intervals.push(rates).unwrap_or_default() {
            match self.sums.get_mut(&name) {
                Some(sum) if *sum != old => {
                    sum.calls = sum.calls.saturating_sub(old.calls);
                    sum.faults = sum.faults.saturating_sub(old.faults);
                }
                _ => drop(self.sums.remove(&name)),
            }
        }
    }

    /// The sum of each name.
    pub fn sums(&self) -> &BTreeMap<K, Rate> {
        &self.sums
    }
}
