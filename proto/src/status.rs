//! Facts that follow from the status of a service and from its route.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::v1::{DescribeResponse, GroupStatus, GroupWeight, Route};

impl Route {
    /// The weight of a group in basis points.
    pub fn weight(&self, group: &str) -> u32 {
        let found = self.weights.iter().find(|weight| weight.group == group);
        found.map_or(0, |weight| weight.basis_points)
    }

    /// The weights in basis points, by the name of the group.
    pub fn weights_by_group(&self) -> BTreeMap<String, u32> {
        let entry = |weight: &GroupWeight| (weight.group.clone(), weight.basis_points);
        self.weights.iter().map(entry).collect()
    }
}

impl GroupWeight {
    /// Creates the weight of a group.
    pub fn new(group: impl Into<String>, basis_points: u32) -> Self {
        Self {
            group: group.into(),
            basis_points,
        }
    }
}

impl DescribeResponse {
    /// Returns the group with this name.
    pub fn group(&self, name: &str) -> Option<&GroupStatus> {
        self.groups.iter().find(|group| group.name == name)
    }

    /// Whether a group with weight has a ready instance.
    pub fn is_route_ready(&self) -> bool {
        self.weighted_groups().any(|group| group.ready > 0)
    }

    /// Groups with weight that have no READY and no STARTING instance.
    pub fn lost_groups(&self) -> impl Iterator<Item = &GroupStatus> {
        self.weighted_groups()
            .filter(|group| group.ready == 0 && group.starting == 0)
    }

    /// The time since the last instance left. `None` while there are instances or callers.
    pub fn gone_for(&self) -> Option<Duration> {
        let gone_for: Option<Vec<_>> = self.groups.iter().map(GroupStatus::gone_for).collect();
        gone_for?.into_iter().min().filter(|_| self.callers == 0)
    }

    fn weighted_groups(&self) -> impl Iterator<Item = &GroupStatus> {
        let groups = self.groups.iter();
        groups.filter(|group| group.intended_basis_points > 0)
    }
}
