//! Tracks instances that had faults while running *solo*, meaning that their peers received too
//! little traffic for a comparison.
//!
//! When a dependency fails, every instance fails equally and callers eject some of them. Ejected
//! instances keep their low fault rates from before the outage, while the last serving instance
//! accumulates faults. That instance must not be mistaken for an outlier.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use trimtab_registry::name::{GroupName, InstanceId};
use trimtab_registry::timestamp::Timestamp;

use super::unattributed_requests;
use crate::rate::{FAILURES_MIN, Fault, Rate};
use crate::service_load::ServiceLoad;

/// An instance must receive at least this share of its group's traffic to count as solo.
///
/// The share is below 100% because ejected peers may still get some traffic. Each caller decides
/// independently what to eject, and some callers never eject anything.
const SOLO_FRACTION_MIN: f64 = 0.9;

/// Tracks which of a service's instances had faults while solo.
#[derive(Debug, Default)]
pub(crate) struct SoloTracker {
    /// The ongoing streak in each group that has one.
    streaks: BTreeMap<GroupName, Streak>,
    /// When each instance's last streak ended. Streaks with fewer than `FAILURES_MIN` faults are
    /// ignored, since they often occur by chance at low traffic.
    streak_ends: BTreeMap<InstanceId, Timestamp>,
}

/// Consecutive periods in which the same instance was solo.
#[derive(Debug)]
struct Streak {
    id: InstanceId,
    faults: u64,
    end: Timestamp,
}

/// Time since each instance last had faults while solo.
pub(crate) type SoloAges = BTreeMap<InstanceId, Duration>;

impl SoloTracker {
    /// Records the traffic in a period that ended at `end`.
    ///
    /// `had_peers` reports whether an instance's peers received traffic before this period. A
    /// streak only starts if so, because peers that never had traffic have no stale fault rate to
    /// distort the comparison.
    pub(crate) fn record(
        &mut self,
        end: Timestamp,
        load: &ServiceLoad,
        had_peers: impl Fn(&GroupName, &InstanceId) -> bool,
    ) {
        for (target, group_load) in &load.groups {
            let Some(group) = target else {
                continue;
            };
            if group_load.requests == 0 {
                continue;
            }

            // Even if the peers resumed serving during this period, the instance may have been solo
            // for part of it, so extend its streak to the end of the period.
            let previous = self.streaks.remove(group);
            if let Some(streak) = &previous {
                self.set_streak_end(streak, end);
            }

            let Some(mut streak) = Streak::from_period(load, group, group_load.requests, end)
            else {
                continue;
            };
            if let Some(previous) = previous.filter(|previous| previous.id == streak.id) {
                streak.faults = streak.faults.saturating_add(previous.faults);
            } else if streak.faults == 0 || !had_peers(group, &streak.id) {
                continue;
            }

            self.set_streak_end(&streak, end);
            self.streaks.insert(group.clone(), streak);
        }
    }

    fn set_streak_end(&mut self, streak: &Streak, end: Timestamp) {
        if streak.faults >= FAILURES_MIN {
            self.streak_ends.insert(streak.id.clone(), end);
        }
    }

    /// Drops streaks that ended outside `retained`.
    pub(crate) fn expire(&mut self, retained: &RangeInclusive<Timestamp>) {
        self.streaks
            .retain(|_, streak| retained.contains(&streak.end));
        self.streak_ends.retain(|_, end| retained.contains(end));
    }

    pub(crate) fn ages(&self, now: Timestamp) -> SoloAges {
        let age = |end: Timestamp| now.saturating_duration_since(end);
        self.streak_ends
            .iter()
            .map(|(id, end)| (id.clone(), age(*end)))
            .collect()
    }
}

impl Streak {
    /// Returns a single-period streak if an instance was solo. `requests` is the group's total.
    fn from_period(
        load: &ServiceLoad,
        group: &GroupName,
        requests: u64,
        end: Timestamp,
    ) -> Option<Self> {
        let instances = load.instances.get(group)?;
        let (id, instance_load) = instances.iter().max_by_key(|(_, load)| load.requests)?;
        let rate = Fault::Unsuccessful.rate(instance_load);
        let peer_rate: Rate = instances
            .iter()
            .filter(|(peer_id, _)| *peer_id != id)
            .map(|(_, load)| Fault::Unsuccessful.rate(load))
            .sum();
        let attributed = rate.merge(peer_rate);

        // With least-loaded balancing, an instance that fails fast can attract most of the traffic.
        // Such an instance isn't solo if its peers still serve enough requests to show a
        // significantly lower fault rate.
        let is_solo = unattributed_requests(attributed, requests) == 0.0
            && rate.requests as f64 >= SOLO_FRACTION_MIN * attributed.requests as f64
            && !rate.is_significantly_above(peer_rate);
        is_solo.then(|| Self {
            id: id.clone(),
            faults: rate.faults,
            end,
        })
    }
}
