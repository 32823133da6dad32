//! Active mass-expiry protection: which instances are not removed yet, and why.

use std::time::Duration;

use serde::Serialize;

use crate::serde_helpers;

/// Many instances stopped their keepalives together. They stay SUSPECT until they send keepalives
/// again or the time is over.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct MassExpiry {
    /// The name of the service.
    pub service: String,
    /// The common zone of these instances. `None`: they are in several zones.
    pub zone: Option<String>,
    /// The replica that received all of their keepalives. `None`: there were several replicas.
    pub via_replica: Option<u64>,
    /// The number of instances whose removal is delayed.
    pub delayed: u32,
    /// The number of instances in this scope that stopped their keepalives. Includes instances
    /// whose lease has not expired yet.
    pub suspect: u32,
    /// The number of all instances in this scope, except draining instances.
    pub leases: u32,
    /// The time since it started.
    #[serde(rename = "age_ms", serialize_with = "serde_helpers::milliseconds")]
    pub age: Duration,
    /// The maximum time until it ends.
    #[serde(rename = "ends_in_ms", serialize_with = "serde_helpers::milliseconds")]
    pub ends_in: Duration,
    /// The reason.
    pub reason: String,
}
