//! Limits the failures of single instances, because one faulty machine is not a bad release.

use crate::analysis::window::{Counts, Window};
use crate::sample::Failures;
use crate::step::MINUTE;

/// So many failures of an instance count in a minute, even if no other instance has any.
const COUNTED_MIN: u64 = 3;

/// In one minute, an instance of the worst tenth counts no more than the next worst instance. The
/// worst tenth is at least one instance.
#[derive(Debug)]
pub(super) struct Winsorizer {
    failed: Window,
    /// The failures that counted in the intervals of this minute before the current one.
    counted: Window,
}

impl Default for Winsorizer {
    fn default() -> Self {
        Self {
            failed: Window::new(MINUTE),
            counted: Window::new(MINUTE - 1),
        }
    }
}

impl Winsorizer {
    /// Returns the number of failures of this interval that count.
    pub(super) fn count(&mut self, failures: &Failures, instances: u32) -> u64 {
        self.failed.push(failures.by_instance.clone());
        let limit = self.limit(instances);
        let mut counted = Counts::new();
        let mut total = failures.count;
        for (instance, failed) in &failures.by_instance {
            let count = if failures.excused.as_ref() == Some(instance) {
                0
            } else {
                (*failed).min(limit.saturating_sub(self.counted.sum(instance)))
            };
            total = total.saturating_sub(failed - count);
            counted.insert(instance.clone(), count);
        }
        self.counted.push(counted);
        total
    }

    fn limit(&self, instances: u32) -> u64 {
        if instances <= 1 {
            return u64::MAX;
        }
        let ranked = self.failed.ranked();
        let next_worst = ranked.get((instances as usize / 10).max(1));
        next_worst.map_or(0, |(_, failed)| *failed).max(COUNTED_MIN)
    }
}
