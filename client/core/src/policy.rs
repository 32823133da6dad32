//! The balancing policy of a route: what callers do beyond the weights.
//!
//! Operators change it with `trimtab policy`. Callers receive it with the next view and apply it
//! from the next call on.

use std::fmt;
use std::num::NonZeroU32;
use std::time::Duration;

use serde::Serialize;

use crate::serde_helpers;

/// The maximum of [`Policy::subset_size`], in instances of one group.
pub const SUBSET_SIZE_MAX: u32 = 10_000;
/// The maximum of [`Policy::slow_start`]: one hour.
pub const SLOW_START_MAX: Duration = Duration::from_secs(3_600);
/// The maximum of [`OutlierPolicy::consecutive_failures`], in calls.
pub const CONSECUTIVE_FAILURES_MAX: u32 = 1_000;
/// The maximum of [`OutlierPolicy::base_ejection`]: one hour.
pub const BASE_EJECTION_MAX: Duration = Duration::from_secs(3_600);

/// The settings of a route beyond its weights.
///
/// This type does not check the bounds of its fields. A caller that receives a larger value than
/// the maximum uses the maximum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct Policy {
    /// The groups without weight that get calls if no group with weight can be reached. Default:
    /// [`FallbackPolicy::Dark`].
    pub fallback: FallbackPolicy,
    /// How a caller picks an endpoint within a group. Default: [`Balancing::LeastLoaded`].
    pub balancing: Balancing,
    /// Whether callers prefer instances of their own zone, as far as these have capacity. Default:
    /// false.
    pub prefer_zone: bool,
    /// The number of instances of each group that a caller connects to, 1 to [`SUBSET_SIZE_MAX`].
    /// Default: `None`, which means all instances, up to the caller's own limit of connections.
    pub subset_size: Option<NonZeroU32>,
    /// The time in which a new instance rises to its full share of its group's calls, at most
    /// [`SLOW_START_MAX`]. Its capacity counts as a tenth at first, and rises in equal steps.
    /// Default: 0, which gives it the full share at once.
    ///
    /// It is serialized as `slow_start_ms`, in milliseconds.
    #[serde(
        rename = "slow_start_ms",
        serialize_with = "serde_helpers::milliseconds"
    )]
    pub slow_start: Duration,
    /// When a caller ejects an instance that fails its calls.
    pub outliers: OutlierPolicy,
}

/// The groups without weight that get calls if no group with weight can be reached. A group that
/// was rolled back never does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum FallbackPolicy {
    /// No group: the calls fail.
    None,
    /// Standby groups, then groups that are being torn down, then groups of another region.
    Standby,
    /// Standby groups, then dark groups, then groups that are being torn down, then groups of
    /// another region.
    #[default]
    Dark,
}

impl fmt::Display for FallbackPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::None => "none",
            Self::Standby => "standby",
            Self::Dark => "dark",
        })
    }
}

/// How a caller picks an endpoint within a group. All variants respect the capacity of instances.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Balancing {
    /// The less loaded of two random endpoints, by calls in flight and latency.
    #[default]
    LeastLoaded,
    /// Each endpoint in turn, with turns in proportion to its capacity.
    RoundRobin,
    /// The endpoint that the hash of the call's key selects. Calls without a key are balanced as
    /// with `LeastLoaded`.
    ConsistentHash,
}

impl fmt::Display for Balancing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::LeastLoaded => "least-loaded",
            Self::RoundRobin => "round-robin",
            Self::ConsistentHash => "consistent-hash",
        })
    }
}

/// Outlier detection: when a caller ejects an instance, and for how long. The defaults are Envoy's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct OutlierPolicy {
    /// Whether instances are ejected. Default: true.
    pub enabled: bool,
    /// The number of failed calls in a row that ejects an instance, 1 to
    /// [`CONSECUTIVE_FAILURES_MAX`]. Default: 5. A caller that receives 0 uses the default.
    pub consecutive_failures: u32,
    /// The percentage of a group's READY and connected instances that may be ejected at a time, 1
    /// to 100. The number is rounded down. It is at least one instance, but never all of them.
    /// Default: 10. A caller that receives 0 uses the default.
    pub max_ejected_percent: u32,
    /// The duration of the first ejection, at most [`BASE_EJECTION_MAX`]. Default: 30 seconds. A
    /// caller that receives 0 uses the default.
    ///
    /// Each further ejection is longer by this duration, up to 5 minutes or this duration,
    /// whichever is longer. Each is then extended by a random 0 to 10 percent.
    ///
    /// It is serialized as `base_ejection_ms`, in milliseconds.
    #[serde(
        rename = "base_ejection_ms",
        serialize_with = "serde_helpers::milliseconds"
    )]
    pub base_ejection: Duration,
}

impl Default for OutlierPolicy {
    fn default() -> Self {
        Self {
            enabled: true,
            consecutive_failures: 5,
            max_ejected_percent: 10,
            base_ejection: Duration::from_secs(30),
        }
    }
}
