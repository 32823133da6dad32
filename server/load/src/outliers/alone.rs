//! Remembers when an instance had faults while it was the only one of its release with calls.
//!
//! If a dependency fails, all instances fail alike, and callers eject some of them. An instance
//! that remains then collects faults, while the ejected ones keep their good rate from before the
//! outage. These faults do not show that the instance is worse than the others.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use trimtab_registry::name::{GroupName, InstanceId};

use super::unnamed_calls;
use crate::rate::{FAILED_MIN, Fault};
use crate::service_load::ServiceLoad;

/// The instances of one service that had faults while they were alone. Times are those of the wall
/// clock, in milliseconds.
#[derive(Debug, Default)]
pub(crate) struct Alone {
    /// The groups in which one instance has had all of the latest calls.
    runs: BTreeMap<GroupName, Run>,
    /// The end of each instance's last run with enough faults for a finding. In a quiet service, a
    /// run with fewer faults is often chance.
    until_ms: BTreeMap<InstanceId, u64>,
}

/// Consecutive periods in which only one instance of a group had calls.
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
    pub(crate) fn add(&mut self, end_ms: u64, load: &ServiceLoad) {
        for (called, of_group) in &load.groups {
            let Some(group) = called else {
                continue;
            };
            if of_group.calls == 0 {
                continue;
            }

            // The period in which other instances return still has faults of the run.
            let earlier = self.runs.remove(group);
            if let Some(run) = &earlier {
                self.remember(run, end_ms);
            }

            let Some(mut run) = Run::of_period(load, group, of_group.calls, end_ms) else {
                continue;
            };
            if let Some(earlier) = earlier.filter(|earlier| earlier.id == run.id) {
                run.faults = run.faults.saturating_add(earlier.faults);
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
    /// The run of one period, if one instance had all the `calls` of its group.
    fn of_period(load: &ServiceLoad, group: &GroupName, calls: u64, end_ms: u64) -> Option<Self> {
        let instances = load.instances.get(group)?;
        let (id, of_instance) = instances.first_key_value()?;
        let rate = Fault::NoSuccess.rate(of_instance);

        let is_alone = instances.len() == 1 && unnamed_calls(rate, calls) == 0.0;
        is_alone.then(|| Self {
            id: id.clone(),
            faults: rate.faults,
            end_ms,
        })
    }
}
