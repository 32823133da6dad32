//! Route policies, which configure load balancing, fallback and outlier detection.

use crate::model::group_state::GroupState;
use crate::model::validation_error::Invalid;

const SECOND_MS: u32 = 1_000;
const HOUR_MS: u32 = 3_600 * SECOND_MS;

/// Number of instances per group that each caller connects to, or 0 for all of them.
///
/// The limit is half the maximum service size, beyond which subsetting has no real benefit.
pub type SubsetSize = Count<0, 10_000>;
/// How long callers take to ramp a new instance up to its full share. 0 disables slow start.
pub type SlowStart = Span<0, HOUR_MS>;
/// The number of consecutive failures that eject an instance.
pub type ConsecutiveFailures = Count<1, 1_000>;
/// The maximum percentage of a group that may be ejected at the same time.
pub type EjectedPercent = Count<1, 100>;
/// The duration of the first ejection.
pub type BaseEjection = Span<1, HOUR_MS>;

/// A service's load balancing and fallback settings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RoutePolicy {
    /// Where traffic goes when no weighted group has a ready instance.
    pub fallback: FallbackPolicy,
    /// How a caller chooses an instance within a group.
    pub balancing: Balancing,
    /// Whether callers prefer instances in their own zone.
    pub prefer_zone: bool,
    /// Number of instances per group that each caller connects to.
    pub subset_size: SubsetSize,
    /// How long callers take to ramp a new instance up to its full share.
    pub slow_start: SlowStart,
    /// Outlier detection settings.
    pub outliers: OutlierPolicy,
}

/// Where traffic goes when no weighted group has a ready instance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FallbackPolicy {
    /// Fail requests instead of falling back.
    None,
    /// Fall back to standby, retiring and remote groups, in that order.
    Standby,
    /// Fall back to standby, dark, retiring, withdrawn and remote groups, in that order.
    #[default]
    Dark,
}

impl FallbackPolicy {
    /// Returns whether a group in `state` may receive traffic.
    pub fn allows(self, state: GroupState) -> bool {
        match state {
            GroupState::Active => true,
            GroupState::Standby | GroupState::Retiring | GroupState::Remote => self != Self::None,
            GroupState::Dark | GroupState::Withdrawn => self == Self::Dark,
            GroupState::RolledBack | GroupState::TornDown => false,
        }
    }
}

/// How a caller chooses an instance within a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Balancing {
    /// Pick the less loaded of two random instances.
    #[default]
    LeastLoaded,
    /// Pick each instance in turn.
    RoundRobin,
    /// Pick an instance by hashing the request's key.
    ConsistentHash,
}

/// Outlier detection settings, which control when callers temporarily eject a failing instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutlierPolicy {
    /// Whether ejection is disabled.
    pub disabled: bool,
    /// The number of consecutive failures that eject an instance.
    pub consecutive_failures: ConsecutiveFailures,
    /// Maximum percentage of a group that can be ejected at once. At least one instance can always
    /// be ejected.
    pub max_ejected_percent: EjectedPercent,
    /// The duration of the first ejection.
    pub base_ejection: BaseEjection,
}

/// Matches Envoy's well-tested defaults.
impl Default for OutlierPolicy {
    fn default() -> Self {
        Self {
            disabled: false,
            consecutive_failures: Count(5),
            max_ejected_percent: Count(10),
            base_ejection: Span(30 * SECOND_MS),
        }
    }
}

/// An integer in the range `MIN..=MAX`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Count<const MIN: u32, const MAX: u32>(u32);

impl<const MIN: u32, const MAX: u32> Count<MIN, MAX> {
    /// Creates a count.
    ///
    /// # Errors
    ///
    /// Returns an error naming `field` if `count` is outside `MIN..=MAX`.
    pub fn new(field: &str, count: u32) -> Result<Self, Invalid> {
        if (MIN..=MAX).contains(&count) {
            return Ok(Self(count));
        }
        Err(Invalid::new(
            field,
            count,
            format!("must be between {MIN} and {MAX}"),
        ))
    }

    /// Returns the count as an integer.
    pub fn get(self) -> u32 {
        self.0
    }
}

/// Defaults to `MIN`.
impl<const MIN: u32, const MAX: u32> Default for Count<MIN, MAX> {
    fn default() -> Self {
        Self(MIN)
    }
}

/// A duration in the range `MIN..=MAX` milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span<const MIN: u32, const MAX: u32>(u32);

impl<const MIN: u32, const MAX: u32> Span<MIN, MAX> {
    /// Creates a span from milliseconds.
    ///
    /// # Errors
    ///
    /// Returns an error naming `field` if `millis` is outside `MIN..=MAX`.
    pub fn from_millis(field: &str, millis: u64) -> Result<Self, Invalid> {
        match u32::try_from(millis) {
            Ok(short) if (MIN..=MAX).contains(&short) => Ok(Self(short)),
            _ => {
                let min = format_millis(u64::from(MIN));
                let max = format_millis(u64::from(MAX));
                let rule = format!("must be between {min} and {max}");
                Err(Invalid::new(field, format_millis(millis), rule))
            }
        }
    }

    /// Returns the duration in milliseconds.
    pub fn as_millis(self) -> u64 {
        u64::from(self.0)
    }
}

/// Defaults to `MIN`.
impl<const MIN: u32, const MAX: u32> Default for Span<MIN, MAX> {
    fn default() -> Self {
        Self(MIN)
    }
}

/// Formats a duration as whole hours, seconds or milliseconds, using the largest exact unit.
fn format_millis(millis: u64) -> String {
    let units = [(u64::from(HOUR_MS), "h"), (u64::from(SECOND_MS), "s")];
    let exact = units.iter().find(|(unit, _)| millis.is_multiple_of(*unit));
    match exact {
        Some((unit, name)) if millis > 0 => format!("{} {name}", millis / unit),
        _ => format!("{millis} ms"),
    }
}
