//! The groups of a service that were drained (pure).
//!
//! Callers find such a group unreachable, but that is no fault of its release.

use std::collections::HashMap;
use std::time::Duration;

use trimtab_registry::name::GroupName;
use trimtab_registry::service::Service;

use crate::callers::reports::report_limit::REPORT_INTERVAL;

/// The time after a drain in which callers connect again, and report their calls until then.
const GRACE: Duration = REPORT_INTERVAL.saturating_mul(6);

/// The time that a new instance has to become READY. After it, the group counts as unreachable.
const RESTART_MAX: Duration = Duration::from_secs(60);

/// Each group that was drained, and when that ends. `None`: the end is not known yet.
#[derive(Debug, Default)]
pub(super) struct DrainedGroups(HashMap<GroupName, Option<Duration>>);

impl DrainedGroups {
    /// A drain begins when all instances of a group are DRAINING, and ends when one is READY. So it
    /// includes the graceful restart of a group's only instance.
    pub(super) fn update(&mut self, now: Duration, service: &Service) {
        self.0
            .retain(|group, ended| service.group(group).is_some() && is_recent(now, *ended));

        for (group, tally) in service.tally() {
            if tally.draining > 0 && tally.draining == tally.instances {
                self.0.insert(group, None);
            } else if let Some(ended) = self.0.get_mut(&group) {
                let end = if tally.ready > 0 {
                    now
                } else {
                    now + RESTART_MAX
                };
                *ended = Some(ended.map_or(end, |ended| ended.min(end)));
            }
        }
    }

    /// Whether a report that arrives now can have calls from a drain of the group.
    pub(super) fn contains(&self, now: Duration, group: &GroupName) -> bool {
        self.0
            .get(group)
            .is_some_and(|ended| is_recent(now, *ended))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

fn is_recent(now: Duration, ended: Option<Duration>) -> bool {
    ended.is_none_or(|ended| now.saturating_sub(ended) < GRACE)
}
