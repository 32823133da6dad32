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

use super::unnamed_requests;
use crate::rate::{FAILED_MIN, Fault, Rate};
use crate::service_load::ServiceLoad;

/// An instance that is alone has at least this part of the calls of its group. It may not have all,
/// because each caller ejects instances by itself, and some kinds of callers never do.
const PART_ALONE_MIN: f64 = 0.9;

/// The instances of one service that had faults while they were alone. Times are those of the wall
/// clock, in milliseconds.
#[derive(Debug, Default)]
pub(crate) struct Alone {
    /// The groups in which one instance has been alone in the latest periods.
    runs: BTreeMap<GroupName, Run>,
    /// The end of each instance's last run with enough faults for a finding. In a quiet service, a
    /// run with fewer faults is often chance.
    until_ms: BTreeMap<InstanceId, u64>,
}

/// Consecutive periods in which one instance of a group was alone.
#[derive(Debug)]
struct Run {
    id: InstanceId,
    faults: u64,
    end_ms: u64,
}

/// For some instances, the time since they last had faults while they were alone.
pub(crate) type AloneAges = BTreeMap<InstanceId, Duration>;

impl Alone {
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
        for (called, of_group) in &load.groups {
            let Some(group) = called else {
                continue;
            };
            if of_group.requests == 0 {
                continue;
            }

            // The period in which other instances return still has faults of the run.
            let earlier = self.runs.remove(group);
            if let Some(run) = &earlier {
                self.remember(run, end_ms);
            }

            let Some(mut run) = Run::of_period(load, group, of_group.requests, end_ms) else {
                continue;
            };
            if let Some(earlier) = earlier.filter(|earlier| earlier.id == run.id) {
                run.faults = run.faults.saturating_add(earlier.faults);
            } else if run.faults == 0 || !had_others(group, &run.id) {
                continue;
            }

            self.remember(&run, end_ms);
            self.runs.insert(group.clone(), run);
        }
    }

    fn remember(&mut self, run: &Run, end_ms: u64) {
        if run.faults >= FAILED_MIN {
            self.until_ms.insert(run.id.clone(), end_ms);
        }
    }

    /// Forgets the runs that have ended outside of `kept_ms`.
    pub(crate) fn expire(&mut self, kept_ms: &RangeInclusive<u64>) {
        self.runs.retain(|_, run| kept_ms.contains(&run.end_ms));
        self.until_ms.retain(|_, end_ms| kept_ms.contains(end_ms));
    }

    pub(crate) fn ages(&self, now_ms: u64) -> AloneAges {
        let age = |end_ms: u64| Duration::from_millis(now_ms.saturating_sub(end_ms));
        self.until_ms
            .iter()
            .map(|(id, end_ms)| (id.clone(), age(*end_ms)))
            .collect()
    }
}

impl Run {
    /// The run of one period, if an instance was alone in it. `requests` are all calls to the group.
    fn of_period(
        load: &ServiceLoad,
        group: &GroupName,
        requests: u64,
        end_ms: u64,
    ) -> Option<Self> {
        let instances = load.instances.get(group)?;
        let (id, busiest) = instances.iter().max_by_key(|(_, load)| load.requests)?;
        let rate = Fault::NoSuccess.rate(busiest);
        let others: Rate = instances
            .iter()
            .filter(|(other, _)| *other != id)
            .map(|(_, load)| Fault::NoSuccess.rate(load))
            .sum();
        let named = rate.merge(others);

        // An instance that fails at once can attract most calls from least-loaded balancing. The
        // few calls of the others then still show that they do better.
        let is_alone = unnamed_requests(named, requests) == 0.0
            && rate.requests as f64 >= PART_ALONE_MIN * named.requests as f64
            && !rate.is_clearly_above(others);
        is_alone.then(|| Self {
            id: id.clone(),
            faults: rate.faults,
            end_ms,
        })
    }
}
