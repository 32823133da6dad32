//! Facts that follow from the status of a service and from its route.

use std::collections::BTreeMap;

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
}
