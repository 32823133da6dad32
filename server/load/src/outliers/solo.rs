//! Remembers when an instance had faults while it was *alone*: the other instances of its release
//! had too few calls to show that they do better.
//!
//! If a dependency fails, all instances fail alike, and callers eject some of them. An instance
//! that remains then collects faults, while the ejected ones keep their good rate from before the
//! outage. These faults do not show that the instance is worse than the others.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use trimtab_registry::name::{GroupName, InstanceId};

use super::unattributed_requests;
use crate::rate::{FAILURES_MIN, Fault, Rate};
use crate::service_load::ServiceLoad;

/// An instance that is alone has at least this part of the calls of its group. It may not have all,
/// because each caller ejects instances by itself, and some kinds of callers never do.
const SOLO_FRACTION_MIN: f64 = 0.9;

/// The instances of one service that had faults while they were alone. Times are those of the wall
/// clock, in milliseconds.
#[derive(Debug, Default)]
pub(crate) struct SoloTracker {
    /// The groups in which one instance has been alone in the latest periods.
    streaks: BTreeMap<GroupName, Streak>,
    /// The end of each instance's last run with enough faults for a finding. In a quiet service, a
    /// run with fewer faults is often chance.
    until_ms: BTreeMap<InstanceId, u64>,
}

/// Consecutive periods in which one instance of a group was alone.
#[derive(Debug)]
struct Streak {
    id: InstanceId,
    faults: u64,
    end_ms: u64,
}

/// For some instances, the time since they last had faults while they were alone.
pub(crate) type SoloAges = BTreeMap<InstanceId, Duration>;

impl SoloTracker {
    /// Adds the calls of a period that has ended at `end_ms`.
    ///
    /// `had_others` says whether other instances of a group had calls before this period. Without
    /// them, no run begins, because they have no earlier rate that could mislead.
    pub(crate) fn add(
        &mut self,
        end_ms: u64,
        load: &ServiceLoad,
        had_others: impl Fn(&GroupName, &InstanceId) -> bool,
    ) {
        for (target, group_load) in &load.groups {
            let Some(group) = target else {
                continue;
            };
            if group_load.requests == 0 {
                continue;
            }

            // The period in which other instances return still has faults of the run.
            let earlier = self.streaks.remove(group);
            if let Some(streak) = &earlier {
                self.record(streak, end_ms);
            }

            let Some(mut streak) = Streak::from_period(load, group, group_load.requests, end_ms)
            else {
                continue;
            };
            if let Some(earlier) = earlier.filter(|earlier| earlier.id == streak.id) {
                streak.faults = streak.faults.saturating_add(earlier.faults);
            } else if streak.faults == 0 || !had_others(group, &streak.id) {
                continue;
            }

            self.record(&streak, end_ms);
            self.streaks.insert(group.clone(), streak);
        }
    }

    fn record(&mut self, streak: &Streak, end_ms: u64) {
        if streak.faults >= FAILURES_MIN {
            self.until_ms.insert(streak.id.clone(), end_ms);
        }
    }

    /// Forgets the runs that have ended outside of `retained_ms`.
    pub(crate) fn expire(&mut self, retained_ms: &RangeInclusive<u64>) {
        self.streaks
            .retain(|_, streak| retained_ms.contains(&streak.end_ms));
        self.until_ms
            .retain(|_, end_ms| retained_ms.contains(end_ms));
    }

    pub(crate) fn ages(&self, now_ms: u64) -> SoloAges {
        let age = |end_ms: u64| Duration::from_millis(now_ms.saturating_sub(end_ms));
        self.until_ms
            .iter()
            .map(|(id, end_ms)| (id.clone(), age(*end_ms)))
            .collect()
    }
}

impl Streak {
    /// The run of one period, if an instance was alone in it. `requests` are all calls to the group.
    fn from_period(
        load: &ServiceLoad,
        group: &GroupName,
        requests: u64,
        end_ms: u64,
    ) -> Option<Self> {
        let instances = load.instances.get(group)?;
        let (id, busiest) = instances.iter().max_by_key(|(_, load)| load.requests)?;
        let rate = Fault::Unsuccessful.rate(busiest);
        let others: Rate = instances
            .iter()
            .filter(|(other, _)| *other != id)
            .map(|(_, load)| Fault::Unsuccessful.rate(load))
            .sum();
        let attributed = rate.merge(others);

        // An instance that fails at once can attract most calls from least-loaded balancing. The
        // few calls of the others then still show that they do better.
        let is_solo = unattributed_requests(attributed, requests) == 0.0
            && rate.requests as f64 >= SOLO_FRACTION_MIN * attributed.requests as f64
            && !rate.is_significantly_above(others);
        is_solo.then(|| Self {
            id: id.clone(),
            faults: rate.faults,
            end_ms,
        })
    }
}
