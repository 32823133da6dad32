//! A route's load balancing policy.
//!
//! Operators change the policy with `trimtab policy`. Callers receive it in the next view and apply
//! it to all subsequent requests.

use std::fmt;
use std::num::NonZeroU32;
use std::time::Duration;

/// Upper bound for [`Policy::subset_size`].
pub const SUBSET_SIZE_MAX: u32 = 10_000;
/// Upper bound for [`Policy::slow_start`] (one hour).
pub const SLOW_START_MAX: Duration = Duration::from_secs(3_600);
/// Upper bound for [`OutlierPolicy::consecutive_failures`].
pub const CONSECUTIVE_FAILURES_MAX: u32 = 1_000;
/// Upper bound for [`OutlierPolicy::base_ejection`] (one hour).
pub const BASE_EJECTION_MAX: Duration = Duration::from_secs(3_600);

/// A route's load balancing settings.
///
/// This type doesn't validate its fields. Callers clamp any out-of-range values that they receive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Policy {
    /// Where traffic goes when no weighted group is reachable. Defaults to
    /// [`FallbackPolicy::Dark`].
    pub fallback: FallbackPolicy,
    /// How a caller picks an endpoint within a group. Defaults to [`Balancing::LeastLoaded`].
    pub balancing: Balancing,
    /// Whether callers prefer instances in their own zone, as capacity allows. Defaults to `false`.
    pub prefer_zone: bool,
    /// How many instances a caller connects to in each group, from 1 to [`SUBSET_SIZE_MAX`].
    ///
    /// The default, `None`, connects to every instance, up to the caller's own connection limit.
    pub subset_size: Option<NonZeroU32>,
    /// The period over which traffic to a new instance ramps up, at most [`SLOW_START_MAX`].
    ///
    /// The instance starts at a tenth of its capacity and grows in equal steps. Defaults to zero,
    /// which disables slow start.
    pub slow_start: Duration,
    /// Outlier detection settings.
    pub outliers: OutlierPolicy,
}

/// Where traffic goes when no weighted group is reachable. Rolled-back groups are never used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum FallbackPolicy {
    /// Fail requests instead of falling back.
    None,
    /// Fall back to standby, retiring and remote groups, in that order.
    Standby,
    /// Fall back to standby, dark, retiring, withdrawn and remote groups, in that order.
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

/// How a caller picks an endpoint within a group. Every algorithm accounts for instance capacity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Balancing {
    /// Picks the less loaded of two random endpoints, based on in-flight requests, latency and
    /// errors.
    #[default]
    LeastLoaded,
    /// Cycles through the endpoints, weighted by capacity.
    RoundRobin,
    /// Picks an endpoint by hashing the request's sticky key. Requests without a key use
    /// `LeastLoaded`.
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

/// Controls when a caller ejects a failing instance, and for how long. The defaults match Envoy's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct OutlierPolicy {
    /// Whether outlier detection is enabled. Defaults to `true`.
    pub enabled: bool,
    /// Consecutive failures that trigger an ejection, from 1 to [`CONSECUTIVE_FAILURES_MAX`].
    ///
    /// Zero selects the default of 5.
    pub consecutive_failures: u32,
    /// Maximum percentage of a group's ready, connected instances that can be ejected, from 1
    /// to 100.
    ///
    /// The resulting count is rounded down with a minimum of one, but the last instance is never
    /// ejected. Zero selects the default of 10.
    pub max_ejected_percent: u32,
    /// Duration of an instance's first ejection, at most [`BASE_EJECTION_MAX`].
    ///
    /// Each repeat ejection grows by this amount, up to 5 minutes (or the base duration, if that's
    /// longer). Up to 10% jitter is then added.
    ///
    /// Zero selects the default of 30 seconds.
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
