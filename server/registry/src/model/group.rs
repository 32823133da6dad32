//! The groups of a service. A group is the instances of one release.

use std::sync::Arc;
use std::time::Duration;

use crate::model::history::RouteChange;
use crate::model::instance::{Instance, Status};
use crate::model::name::GroupName;
use crate::model::revision::Revision;
use crate::model::timestamp::Timestamp;

pub use crate::model::group_state::GroupState;

/// The properties of a group, except for its instances and its weight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// The name of the group, unique within the service.
    pub name: GroupName,
    /// The revision at which its first instance registered. A group that was removed and registers
    /// again counts as a new group with the same name.
    pub created: Revision,
    /// Whether the group has or had weight.
    pub had_weight: bool,
    /// The position of the group in the order in which the groups first got weight. A release with
    /// a higher number is *newer*. A canary, a rollout or a retry makes a group the newest again.
    pub release_number: u64,
    /// Whether the group lost its traffic to a rollback, or to another change
    /// that undid the last raise. Such a group counts as new when it gets
    /// traffic again.
    pub(crate) was_undone: bool,
    /// Whether the group ever lost its traffic in a change that does not count as `was_undone`.
    pub(crate) was_replaced: bool,
    /// The canary, shift or switch that last raised the weight of the group from 0.
    pub(crate) raise: Option<Arc<RouteChange>>,
    /// The ready capacity that served all traffic just before `raise`.
    pub(crate) capacity_before_raise: u64,
    /// The revision at which the group last lost all of its weight. 0 if it never has.
    pub(crate) idle_since: Revision,
    /// Whether the proportions of the other groups were changed since `raise`.
    pub(crate) were_others_changed: bool,
    /// The rollback that took the group back. `None` again when the group gets weight or a rule.
    pub rolled_back_by: Option<Arc<RouteChange>>,
    /// The rollback of the group, while a rule sends test calls to the group. When the rules end,
    /// the rollback moves back to `rolled_back_by`.
    pub suspended_rollback: Option<Arc<RouteChange>>,
    /// Whether the group is being torn down.
    pub retiring: bool,
    /// How long its instances may stay to finish calls in flight during a teardown.
    pub end_streams_after: Duration,
    /// The number of instances.
    pub instances: u32,
    /// When the last instance left, or the Unix epoch while there are instances.
    pub left_at: Timestamp,
}

impl Group {
    /// A group without instances or traffic.
    pub(crate) fn new(name: GroupName, created: Revision) -> Self {
        Self {
            name,
            created,
            had_weight: false,
            release_number: 0,
            was_undone: false,
            was_replaced: false,
            raise: None,
            capacity_before_raise: 0,
            idle_since: Revision::default(),
            were_others_changed: false,
            rolled_back_by: None,
            suspended_rollback: None,
            retiring: false,
            end_streams_after: Duration::ZERO,
            instances: 0,
            left_at: Timestamp::UNIX_EPOCH,
        }
    }

    /// Whether the rollback of another group may give traffic to this group.
    pub(crate) fn can_be_restored(&self) -> bool {
        // A new group may have the name of a group in the earlier route that was torn down. It must
        // not get the calls of that group, and `had_weight` tells the two apart.
        self.had_weight && !self.retiring && self.rollback().is_none()
    }

    /// The rollback after which the group gets weight only by a retry.
    pub(crate) fn rollback(&self) -> Option<&Arc<RouteChange>> {
        self.rolled_back_by
            .as_ref()
            .or(self.suspended_rollback.as_ref())
    }
}

/// The number of instances of a group by status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// All instances.
    pub instances: u32,
    /// STARTING instances.
    pub starting: u32,
    /// READY instances.
    pub ready: u32,
    /// SUSPECT instances.
    pub suspect: u32,
    /// DRAINING instances.
    pub draining: u32,
    /// The capacity of the READY instances.
    pub ready_capacity: u64,
}

impl Tally {
    /// Counts an instance.
    pub fn count(&mut self, instance: &Instance) {
        self.instances += 1;
        match instance.status() {
            Status::Starting => self.starting += 1,
            Status::Suspect => self.suspect += 1,
            Status::Draining => self.draining += 1,
            Status::Ready => {
                self.ready += 1;
                self.ready_capacity += u64::from(instance.capacity());
            }
        }
    }
}
