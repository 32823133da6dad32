//! The weights of a service's groups.

use std::collections::BTreeMap;

use serde::Serialize;

use trimtab_client::policy::Policy;

/// The sum of all weights.
pub const WHOLE_BASIS_POINTS: u32 = 10_000;

/// The weights and the policy of a service.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub struct Route {
    /// The weight of each group in basis points. The sum is 10,000.
    pub weights: BTreeMap<String, u32>,
    /// The balancing policy.
    pub policy: Policy,
    /// The seed for the hashes of sticky keys; 0 while one group has all calls.
    pub salt: u64,
}

impl Route {
    /// The weight of a group in basis points.
    pub fn weight(&self, group: &str) -> u32 {
        self.weights.get(group).copied().unwrap_or(0)
    }
}

/// A route and the revision at which it took effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct CurrentRoute {
    /// The name of the service.
    pub service: String,
    /// The revision, for changes that expect a certain revision.
    pub route_revision: u64,
    /// The route.
    #[serde(flatten)]
    pub route: Route,
    /// Whether the replica that answered has no leader. The route may then be old.
    pub possibly_stale: bool,
}
