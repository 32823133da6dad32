//! Limits the failures of single instances, because one faulty machine is not a bad release.

use trimtab_load::rate::Rate;
use trimtab_load::window::RateWindow;
use trimtab_registry::name::InstanceId;

use crate::step::MINUTE;

/// So many failures of an instance count in a minute, even if no other instance has any.
const COUNTED_MIN: u64 = 3;

/// The calls to one release in one interval, and those with one kind of fault.
#[derive(Clone, Debug, Default)]
pub struct Faults {
    /// All calls and faults.
    pub rate: Rate,
    /// The instances with faults, as far as callers name them: the id, the faults, and how many of
    /// these are excused.
    pub by_instance: Vec<(InstanceId, u64, u64)>,
    /// The number of ready instances.
    pub instances: usize,
}

/// In one minute, an instance of the worst tenth counts no more than the next worst instance. The
/// worst tenth is at least one instance.
#[derive(Debug)]
pub(super) struct Winsorizer {
    failed: RateWindow<InstanceId>,
    /// The failures that counted in the intervals of this minute before the current one.
    counted: RateWindow<InstanceId>,
}

impl Default for Winsorizer {
    fn default() -> Self {
        Self {
            failed: RateWindow::new(MINUTE),
            counted: RateWindow::new(MINUTE - 1),
        }
    }
}

impl Winsorizer {
    /// Returns the number of failures of this interval that count.
    pub(super) fn count(&mut self, faults: &Faults) -> u64 {
        let entry = |id: &InstanceId, faults| (id.clone(), Rate { calls: 0, faults });
        let failed = faults
            .by_instance
            .iter()
            .map(|(id, failed, _)| entry(id, *failed));
        self.failed.push(failed.collect());
        let limit = self.limit(faults.instances);
        let (mut total, mut counted) = (faults.rate.faults, Vec::new());
        for (id, failed, excused) in &faults.by_instance {
            let earlier = self.counted.sums().get(id).map_or(0, |rate| rate.faults);
            let count = failed
                .saturating_sub(*excused)
                .min(limit.saturating_sub(earlier));
            total = total.saturating_sub(failed - count);
            counted.push(entry(id, count));
        }
        self.counted.push(counted);
        total
    }

    fn limit(&self, instances: usize) -> u64 {
        if instances <= 1 {
            return u64::MAX;
        }
        let mut failed: Vec<u64> = self
            .failed
            .sums()
            .values()
            .map(|rate| rate.faults)
            .collect();
        failed.sort_unstable();
        let next_worst = failed.into_iter().nth_back((instances / 10).max(1));
        next_worst.unwrap_or(0).max(COUNTED_MIN)
    }
}
