//! Lookup helpers for routes and service status.

use std::collections::BTreeMap;

use crate::v1::{
    DescribeResponse, GroupStatus, GroupWeight, Rollout, RolloutState, Route, ServiceTotals,
};

/// With fewer requests than this, one failure would move the error rate by over 5 points.
const RATE_REQUESTS_MIN: u64 = 20;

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

impl Rollout {
    /// Returns whether the rollout is no longer in progress, although it may still be monitored.
    pub fn has_ended(&self) -> bool {
        matches!(
            self.state(),
            RolloutState::Completed
                | RolloutState::RolledBack
                | RolloutState::TakenOver
                | RolloutState::Passed
                | RolloutState::NotAnalyzed
        )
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

impl ServiceTotals {
    /// Returns the fraction of requests that failed, or `None` if there were too few to tell.
    pub fn error_rate(&self) -> Option<f64> {
        (self.requests >= RATE_REQUESTS_MIN).then(|| self.errors as f64 / self.requests as f64)
    }
}
