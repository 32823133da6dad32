//! Tracks a service's fully drained groups.
//!
//! Callers report these groups as unreachable, which shouldn't count against the release.
//!
//! Times such as `now` are measured from replica startup.

use std::collections::HashMap;
use std::time::Duration;

use trimtab_registry::name::GroupName;
use trimtab_registry::service::Service;

use crate::callers::reports::report_limit::REPORT_INTERVAL;

/// Time allowed after a drain for callers to reconnect and flush their reports.
const REPORT_GRACE: Duration = REPORT_INTERVAL.saturating_mul(6);

/// How long a replacement instance has to become READY before the group counts as unreachable.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);

/// The end time of each group's drain, or `None` if it isn't known yet.
#[derive(Debug, Default)]
pub(super) struct DrainedGroups(HashMap<GroupName, Option<Duration>>);

impl DrainedGroups {
    /// Updates the drains from the service's current state.
    ///
    /// A drain starts when all of a group's instances are DRAINING and ends when one is READY, so
    /// it covers the graceful restart of a single-instance group.
    pub(super) fn update(&mut self, now: Duration, service: &Service) {
        self.0.retain(|group, ends_at| {
            service.group(group).is_some() && is_within_grace(now, *ends_at)
        });

        for (group, tally) in service.tally() {
            if tally.draining > 0 && tally.draining == tally.instances {
                self.0.insert(group, None);
            } else if let Some(ends_at) = self.0.get_mut(&group) {
                let latest_end = if tally.ready > 0 {
                    now
                } else {
                    now + RESTART_TIMEOUT
                };
                *ends_at = Some(ends_at.map_or(latest_end, |ends_at| ends_at.min(latest_end)));
            }
        }
    }

    /// Returns whether a report arriving now could include requests made while `group` was drained.
    pub(super) fn contains(&self, now: Duration, group: &GroupName) -> bool {
        self.0
            .get(group)
            .is_some_and(|ends_at| is_within_grace(now, *ends_at))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

fn is_within_grace(now: Duration, ends_at: Option<Duration>) -> bool {
    ends_at.is_none_or(|ends_at| now.saturating_sub(ends_at) < REPORT_GRACE)
}
