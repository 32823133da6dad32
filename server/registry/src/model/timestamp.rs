//! Wall-clock timestamps.

use std::time::{Duration, SystemTime};

/// A wall-clock time, in whole milliseconds since the Unix epoch.
///
/// Timestamps come from peers, from disk and from clocks that can jump, so all arithmetic is
/// saturating or checked. A [`Duration`] operand is truncated to whole milliseconds, as it is when
/// encoded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp(u64);

impl Timestamp {
    /// The earliest timestamp, and the default.
    pub const UNIX_EPOCH: Self = Self(0);

    /// Creates a timestamp from milliseconds since the Unix epoch.
    pub const fn from_millis(millis: u64) -> Self {
        Self(millis)
    }

    /// Creates a timestamp from seconds since the Unix epoch, saturating on overflow.
    pub const fn from_secs(secs: u64) -> Self {
        Self(secs.saturating_mul(1_000))
    }

    /// Returns the milliseconds since the Unix epoch.
    pub const fn as_millis(self) -> u64 {
        self.0
    }

    /// Returns the whole seconds since the Unix epoch.
    pub const fn as_secs(self) -> u64 {
        self.0 / 1_000
    }

    /// Returns the seconds since the Unix epoch, including the fraction.
    pub fn as_secs_f64(self) -> f64 {
        self.0 as f64 / 1_000.0
    }

    /// Returns the milliseconds past the whole second.
    pub const fn subsec_millis(self) -> u16 {
        (self.0 % 1_000) as u16
    }

    /// Adds `duration`, saturating on overflow.
    #[must_use]
    pub fn saturating_add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(saturating_millis(duration)))
    }

    /// Subtracts `duration`, saturating at the Unix epoch.
    #[must_use]
    pub fn saturating_sub(self, duration: Duration) -> Self {
        self.checked_sub(duration).unwrap_or(Self::UNIX_EPOCH)
    }

    /// Subtracts `duration`, or returns `None` if the result precedes the Unix epoch.
    pub fn checked_sub(self, duration: Duration) -> Option<Self> {
        let millis = u64::try_from(duration.as_millis()).ok()?;
        self.0.checked_sub(millis).map(Self)
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later.
    pub const fn saturating_duration_since(self, earlier: Self) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }

    /// Returns the time between two timestamps, in either order.
    pub const fn abs_diff(self, other: Self) -> Duration {
        Duration::from_millis(self.0.abs_diff(other.0))
    }
}

/// Truncates to whole milliseconds and clamps to the representable range.
impl From<SystemTime> for Timestamp {
    fn from(time: SystemTime) -> Self {
        let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH);
        Self(since_epoch.map_or(0, saturating_millis))
    }
}

impl From<Timestamp> for SystemTime {
    fn from(timestamp: Timestamp) -> Self {
        Self::UNIX_EPOCH + Duration::from_millis(timestamp.0)
    }
}

/// Returns the whole milliseconds in `duration`, saturating on overflow.
pub(crate) fn saturating_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arithmetic_saturates() {
        let at = Timestamp::from_secs(1);
        let max = Timestamp::from_millis(u64::MAX);
        assert_eq!(at.saturating_add(Duration::MAX), max);
        assert_eq!(at.saturating_sub(Duration::MAX), Timestamp::UNIX_EPOCH);
        assert_eq!(at.checked_sub(Duration::from_secs(2)), None);
        assert_eq!(at.saturating_duration_since(max), Duration::ZERO);
    }

    #[test]
    fn durations_are_truncated_to_milliseconds() {
        let at = Timestamp::from_millis(10);
        let duration = Duration::from_micros(1_999);
        assert_eq!(at.saturating_add(duration).as_millis(), 11);
        assert_eq!(at.saturating_sub(duration).as_millis(), 9);
    }
}
