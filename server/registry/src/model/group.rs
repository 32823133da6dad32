//! Groups, each of which represents one release of a service.

use std::sync::Arc;
use std::time::Duration;

use crate::model::history::RouteChange;
use crate::model::instance::{Instance, Status};
use crate::model::name::GroupName;
use crate::model::revision::Revision;
use crate::model::timestamp::Timestamp;

pub use crate::model::group_state::GroupState;

/// Per-group state. Instances and weights are stored on the service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// The name of the group, unique within the service.
    pub name: GroupName,
    /// The revision at which the group's first instance registered. This distinguishes the group
    /// from earlier ones with the same name.
    pub created: Revision,
    /// Whether the group has ever had weight.
    pub had_weight: bool,
    /// The group's position in release order. A higher number means a *newer* release. The number
    /// is assigned when the group first receives weight, and a canary, rollout or retry makes the
    /// group the newest again.
    pub release_number: u64,
    /// Whether the group lost its traffic because its deploy was reverted, by a rollback or
    /// otherwise. If it receives traffic again, it's treated as a new release.
    pub(crate) was_undone: bool,
    /// Whether the group has ever lost its traffic to a successor, as opposed to being reverted.
    pub(crate) was_replaced: bool,
    /// The last canary, shift or switch that raised the group's weight from 0.
    pub(crate) raise: Option<Arc<RouteChange>>,
    /// The ready capacity that served all traffic just before `raise`.
    pub(crate) capacity_before_raise: u64,
    /// The revision at which the group last lost all of its weight. 0 if it never has.
    pub(crate) idle_since: Revision,
    /// Whether the other groups' relative weights have changed since `raise`.
    pub(crate) were_others_changed: bool,
    /// The change that rolled the group back. Cleared when the group is given weight or a rule.
    pub rolled_back_by: Option<Arc<RouteChange>>,
    /// The change that rolled the group back, while a rule sends the group test traffic.
    ///
    /// Adding the rule moves the change here from `rolled_back_by`. Removing the group's last rule
    /// moves it back, so that the rollback takes effect again.
    pub suspended_rollback: Option<Arc<RouteChange>>,
    /// Whether the group is being torn down.
    pub retiring: bool,
    /// Grace period for in-flight requests during a teardown.
    pub end_streams_after: Duration,
    /// The number of instances.
    pub instances: u32,
    /// When the last instance left, or the Unix epoch while there are instances.
    pub left_at: Timestamp,
}

impl Group {
    /// Creates a group with no instances or traffic.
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

    /// Returns whether rolling back another group may shift traffic to this one.
    pub(crate) fn can_be_restored(&self) -> bool {
        // A new group can reuse the name of a torn-down one. Checking `had_weight` keeps it from
        // inheriting the old group's traffic.
        self.had_weight && !self.retiring && self.rollback().is_none()
    }

    /// Returns the change that rolled this group back, if any. A rolled-back group can only gain
    /// weight with `retry`.
    pub(crate) fn rollback(&self) -> Option<&Arc<RouteChange>> {
        self.rolled_back_by
            .as_ref()
            .or(self.suspended_rollback.as_ref())
    }
}

/// A group's instance counts, by status.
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
    /// Total capacity of the READY instances.
    pub ready_capacity: u64,
}

impl Tally {
    /// Adds an instance to the counts.
    pub fn record(&mut self, instance: &Instance) {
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
