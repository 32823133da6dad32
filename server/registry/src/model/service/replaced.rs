//! Distinguishes a replaced release from a new build that reuses its name.
//!
//! A restarted process looks the same as a new build, so these checks are conservative. If any
//! process dates from when the group served traffic, redeploying the group is blocked. If any
//! process has started since then, automatic teardown is blocked.

use crate::model::group::{Group, GroupState};
use crate::model::instance::Status;
use crate::model::name::GroupName;
use crate::model::revision::Revision;
use crate::model::service::Service;

impl Service {
    /// Returns whether a group was replaced but still has a process from when it served traffic.
    pub(crate) fn runs_replaced_release(&self, group: &Group) -> bool {
        // Ignore SUSPECT instances, because a killed process stays registered as SUSPECT for a
        // while after its successor starts.
        self.group_state(&group.name) == Some(GroupState::Standby)
            && self.instances().any(|instance| {
                *instance.group() == group.name
                    && instance.address_since() < group.idle_since
                    && matches!(instance.status(), Status::Ready | Status::Starting)
            })
    }

    /// Returns whether a self-registered process has started since the group lost its traffic.
    ///
    /// Pods don't count, because a teardown doesn't stop them.
    pub fn may_run_new_build(&self, group: &Group) -> bool {
        self.has_process_since(&group.name, group.idle_since)
    }

    /// Returns whether a group has a self-registered process that started after `revision`.
    pub(crate) fn has_process_since(&self, group: &GroupName, revision: Revision) -> bool {
        self.leased_instances()
            .any(|instance| instance.group() == group && instance.address_since() > revision)
    }

    /// Returns the older releases that `successor` replaced, if they still exist.
    pub(crate) fn predecessors<'a>(
        &'a self,
        successor: &'a GroupName,
    ) -> impl Iterator<Item = &'a Group> {
        self.replaced_by(successor)
            .filter_map(|name| self.group(name))
            .filter(|group| group.release_number <= self.release_number(successor))
    }

    /// Returns an active group that is a newer release than `group`, if any.
    pub(crate) fn newer_active_release(&self, group: &GroupName) -> Option<&GroupName> {
        let mut weighted = self.route()?.weights.iter().map(|(name, _)| name);
        weighted.find(|name| self.release_number(name) > self.release_number(group))
    }

    fn release_number(&self, group: &GroupName) -> u64 {
        self.group(group).map_or(0, |group| group.release_number)
    }
}
