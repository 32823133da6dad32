//! The policy of a route: how callers balance and fall back.

use crate::model::group_state::GroupState;
use crate::model::validation_error::Invalid;

const SECOND_MS: u32 = 1_000;
const HOUR_MS: u32 = 3_600 * SECOND_MS;

/// The number of instances of each group that a caller connects to. 0: all. A
/// subset larger than half of the largest service would save nothing.
pub type SubsetSize = Count<0, 10_000>;
/// The time in which callers raise a new instance to its share. 0: at once.
pub type SlowStart = Span<0, HOUR_MS>;
/// The number of consecutive failures that eject an instance.
pub type ConsecutiveFailures = Count<1, 1_000>;
/// The maximum percentage of a group that may be ejected at the same time.
pub type EjectedPercent = Count<1, 100>;
/// The duration of the first ejection.
pub type BaseEjection = Span<1, HOUR_MS>;

/// How callers balance, and when they fall back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RoutePolicy {
    /// The groups without weight that get calls if no group with weight has a ready instance.
    pub fallback: FallbackPolicy,
    /// How a caller chooses an instance within a group.
    pub balancing: Balancing,
    /// Whether callers prefer instances in their own zone.
    pub prefer_zone: bool,
    /// The number of instances of each group that a caller connects to.
    pub subset_size: SubsetSize,
    /// The time in which callers raise a new instance to its share.
    pub slow_start: SlowStart,
    /// When a caller ejects an instance.
    pub outliers: OutlierPolicy,
}

/// The groups without weight that get calls if no group with weight has a ready instance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FallbackPolicy {
    /// No group: the calls fail.
    None,
    /// Standby groups, then groups that are being torn down, then those of other regions.
    Standby,
    /// Standby groups, then dark groups, then groups that are being torn down, then those of other
    /// regions.
    #[default]
    Dark,
}

impl FallbackPolicy {
    /// Whether a group in this state can get calls.
    pub fn allows(self, state: GroupState) -> bool {
        match state {
            GroupState::Active => true,
            GroupState::Standby | GroupState::Retiring | GroupState::Remote => self != Self::None,
            GroupState::Dark => self == Self::Dark,
            GroupState::RolledBack | GroupState::TornDown => false,
        }
    }
}

/// How a caller chooses an instance within a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Balancing {
    /// The less loaded of two random instances.
    #[default]
    LeastLoaded,
    /// Each instance in turn.
    RoundRobin,
    /// The instance that the hash of the call's key selects.
    ConsistentHash,
}

/// When a caller ejects an instance: it sends the instance no calls for some
/// time, because calls failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutlierPolicy {
    /// Whether ejection is disabled.
    pub disabled: bool,
    /// The number of consecutive failures that eject an instance.
    pub consecutive_failures: ConsecutiveFailures,
    /// The maximum percentage of a group that is ejected at the same time. One
    /// instance may always be ejected.
    pub max_ejected_percent: EjectedPercent,
    /// The duration of the first ejection.
    pub base_ejection: BaseEjection,
}

/// These are Envoy's defaults, which are proven in practice.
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

/// A number from `MIN` to `MAX`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Count<const MIN: u32, const MAX: u32>(u32);

impl<const MIN: u32, const MAX: u32> Count<MIN, MAX> {
    /// Checks the value of a `field`.
    ///
    /// # Errors
    /// Less than `MIN` or more than `MAX`.
    pub fn new(field: &str, count: u32) -> Result<Self, Invalid> {
        if (MIN..=MAX).contains(&count) {
            return Ok(Self(count));
        }
        Err(Invalid::new(
            field,
            count,
            format!("must be {MIN} to {MAX}"),
        ))
    }

    /// The value as a number.
    pub fn get(self) -> u32 {
        self.0
    }
}

/// The default is the minimum.
impl<const MIN: u32, const MAX: u32> Default for Count<MIN, MAX> {
    fn default() -> Self {
        Self(MIN)
    }
}

/// A time from `MIN` to `MAX` milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span<const MIN: u32, const MAX: u32>(u32);

impl<const MIN: u32, const MAX: u32> Span<MIN, MAX> {
    /// Checks the value of a `field`.
    ///
    /// # Errors
    /// Less than `MIN` or more than `MAX` milliseconds.
    pub fn from_millis(field: &str, millis: u64) -> Result<Self, Invalid> {
        match u32::try_from(millis) {
            Ok(short) if (MIN..=MAX).contains(&short) => Ok(Self(short)),
            _ => {
                let min = format_millis(u64::from(MIN));
                let max = format_millis(u64::from(MAX));
                let rule = format!("must be {min} to {max}");
                Err(Invalid::new(field, format_millis(millis), rule))
            }
        }
    }

    /// The time in milliseconds.
    pub fn as_millis(self) -> u64 {
        u64::from(self.0)
    }
}

/// The default is the minimum.
impl<const MIN: u32, const MAX: u32> Default for Span<MIN, MAX> {
    fn default() -> Self {
        Self(MIN)
    }
}

/// Formats a time in the largest unit that gives a whole number.
fn format_millis(millis: u64) -> String {
    let units = [(u64::from(HOUR_MS), "h"), (u64::from(SECOND_MS), "s")];
    let exact = units.iter().find(|(unit, _)| millis.is_multiple_of(*unit));
    match exact {
        Some((unit, name)) if millis > 0 => format!("{} {name}", millis / unit),
        _ => format!("{millis} ms"),
    }
}
