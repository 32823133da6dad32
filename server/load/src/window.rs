//! A fixed-length sliding window.

use std::collections::{VecDeque, vec_deque};

/// Holds one value for each of the most recent intervals.
#[derive(Debug)]
pub struct Window<T> {
    capacity: usize,
    values: VecDeque<T>,
}

impl<T> Window<T> {
    /// Creates an empty window that holds up to `capacity` intervals.
    pub fn new(capacity: u32) -> Self {
        Self {
            capacity: capacity as usize,
            values: VecDeque::new(),
        }
    }

    /// Appends a value. If the window was full, evicts and returns the oldest one.
    pub fn push(&mut self, value: T) -> Option<T> {
        self.values.push_back(value);
        if self.values.len() > self.capacity {
            self.values.pop_front()
        } else {
            None
        }
    }

    /// Iterates over the values, oldest first.
    pub fn iter(&self) -> vec_deque::Iter<'_, T> {
        self.values.iter()
    }

    /// Iterates over the last `count` values, newest first.
    pub fn last(&self, count: u32) -> impl ExactSizeIterator<Item = &T> + Clone {
        self.values.iter().rev().take(count as usize)
    }

    /// Returns a mutable reference to the newest value.
    pub fn newest_mut(&mut self) -> Option<&mut T> {
        self.values.back_mut()
    }

    /// Returns whether the window is at capacity.
    pub fn is_full(&self) -> bool {
        self.values.len() == self.capacity
    }

    /// Removes all values.
    pub fn clear(&mut self) {
        self.values.clear();
    }
}
