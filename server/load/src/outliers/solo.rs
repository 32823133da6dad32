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
use trimtab_registry::timestamp::Timestamp;

use super::unattributed_requests;
use crate::rate::{FAILURES_MIN, Fault, Rate};
use crate::service_load::ServiceLoad;

/// An instance that is alone has at least this part of the calls of its group. It may not have all,
/// because each caller ejects instances by itself, and some kinds of callers never do.
const SOLO_FRACTION_MIN: f64 = 0.9;

/// The instances of one service that had faults while they were alone.
#[derive(Debug, Default)]
pub(crate) struct SoloTracker {
    /// The groups in which one instance has been alone in the latest periods.
    streaks: BTreeMap<GroupName, Streak>,
    /// The end of each instance's last run with enough faults for a finding. In a quiet service, a
    /// run with fewer faults is often chance.
    until: BTreeMap<InstanceId, Timestamp>,
}

/// Consecutive periods in which one instance of a group was alone.
#[derive(Debug)]
struct Streak {
    id: InstanceId,
    faults: u64,
    end: Timestamp,
}

/// For some instances, the time since they last had faults while they were alone.
pub(crate) type SoloAges = BTreeMap<InstanceId, Duration>;

impl SoloTracker {
    /// Adds the calls of a period that has ended at `end`.
    ///
    /// `had_others` says whether other instances of a group had calls before this period. Without
    /// them, no run begins, because they have no earlier rate that could mislead.
    pub(crate) fn add(
        &mut self,
        end: Timestamp,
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
                self.record(streak, end);
            }

            let Some(mut streak) = Streak::from_period(load, group, group_load.requests, end)
            else {
                continue;
            };
            if let Some(earlier) = earlier.filter(|earlier| earlier.id == streak.id) {
                streak.faults = streak.faults.saturating_add(earlier.faults);
            } else if streak.faults == 0 || !had_others(group, &streak.id) {
                continue;
            }

            self.record(&streak, end);
            self.streaks.insert(group.clone(), streak);
        }
    }

    fn record(&mut self, streak: &Streak, end: Timestamp) {
        if streak.faults >= FAILURES_MIN {
            self.until.insert(streak.id.clone(), end);
        }
    }

    /// Forgets the runs that have ended outside of `retained`.
    pub(crate) fn expire(&mut self, retained: &RangeInclusive<Timestamp>) {
        self.streaks
            .retain(|_, streak| retained.contains(&streak.end));
        self.until.retain(|_, end| retained.contains(end));
    }

    pub(crate) fn ages(&self, now: Timestamp) -> SoloAges {
        let age = |end: Timestamp| now.saturating_duration_since(end);
        self.until
            .iter()
            .map(|(id, end)| (id.clone(), age(*end)))
            .collect()
    }
}

impl Streak {
    /// The run of one period, if an instance was alone in it. `requests` are all calls to the group.
    fn from_period(
        load: &ServiceLoad,
        group: &GroupName,
        requests: u64,
        end: Timestamp,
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
            end,
        })
    }
}
