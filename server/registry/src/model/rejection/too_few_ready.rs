//! The rejection of a change that gives a group more calls than its instances can take.

use std::fmt;

use crate::model::name::{GroupName, ServiceName};
use crate::model::rejection::percent;

/// A group that is not ready for its weight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TooFewReady {
    /// The service.
    pub service: ServiceName,
    /// The group.
    pub group: GroupName,
    /// The weight that the group has or would get, in parts per 10,000.
    pub weight: u32,
    /// The number of instances in the group.
    pub instances: u32,
    /// The number of ready instances in the group.
    pub ready: u32,
    /// The capacity of the ready instances.
    pub ready_capacity: u64,
    /// What the group needs for this weight.
    pub needed: Requirement,
}

/// What a group needs for its weight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Requirement {
    /// A number of ready instances.
    Instances(u32),
    /// Ready capacity: the group's share of the capacity that carries the
    /// traffic now.
    Capacity {
        /// The ready capacity that the group needs.
        needed: u64,
        /// The capacity that carries the traffic now.
        serving_capacity: u64,
    },
}

impl TooFewReady {
    /// Whether the group has three quarters of the capacity that it needs.
    pub(crate) fn is_within_tolerance(&self) -> bool {
        match self.needed {
            Requirement::Capacity { needed, .. } => self.ready_capacity >= needed - needed / 4,
            Requirement::Instances(_) => false,
        }
    }
}

impl fmt::Display for TooFewReady {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "group {} of service {} is not ready for {}% of the calls: {} of its {} instances {} ready, with capacity {}, ",
            self.group,
            self.service,
            percent(self.weight),
            self.ready,
            self.instances,
            if self.ready == 1 { "is" } else { "are" },
            self.ready_capacity,
        )?;
        match self.needed {
            Requirement::Instances(needed) => write!(f, "and at least {needed} must be ready"),
            Requirement::Capacity {
                needed,
                serving_capacity,
            } => write!(
                f,
                "and it needs capacity {needed} (capacity {serving_capacity} gets the calls now)"
            ),
        }
    }
}
