//! Lookup helpers for routes and service status.

use std::collections::BTreeMap;

use crate::v1::{DescribeResponse, GroupStatus, GroupWeight, Route};

impl Route {
    /// Returns a group's weight in basis points, or 0 if it isn't in the route.
    pub fn weight(&self, group: &str) -> u32 {
        let entry = self.weights.iter().find(|weight| weight.group == group);
        entry.map_or(0, |weight| weight.basis_points)
    }

    /// Returns the weights in basis points, keyed by group name.
    pub fn weights_by_group(&self) -> BTreeMap<String, u32> {
        let entry = |weight: &GroupWeight| (weight.group.clone(), weight.basis_points);
        self.weights.iter().map(entry).collect()
    }
}

impl GroupWeight {
    /// Creates a weight for `group`.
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
