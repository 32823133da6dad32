//! A sliding window over the last intervals.

use std::collections::{VecDeque, vec_deque};

/// The values of the last intervals.
#[derive(Debug)]
pub struct Window<T> {
    length: usize,
    values: VecDeque<T>,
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
        if self.values.len() > self.length {
            self.values.pop_front()
        } else {
            None
        }
    }

    /// The values, oldest first.
    pub fn iter(&self) -> vec_deque::Iter<'_, T> {
        self.values.iter()
    }

    /// The values of at most `count` intervals, newest first.
    pub fn last(&self, count: u32) -> impl ExactSizeIterator<Item = &T> + Clone {
        self.values.iter().rev().take(count as usize)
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
