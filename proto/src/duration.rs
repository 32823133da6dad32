//! Panic-free conversion to and from protobuf durations.

use std::time::Duration;

const NANOS_PER_SECOND: i128 = 1_000_000_000;

/// Converts a protobuf duration, returning `None` if it's negative.
///
/// Use this instead of `Duration::try_from`, which in prost-types 0.14 can overflow while building
/// its error, and panics if overflow checks are enabled.
pub fn parse(wire: &prost_types::Duration) -> Option<Duration> {
    let nanos = i128::from(wire.seconds) * NANOS_PER_SECOND + i128::from(wire.nanos);
    let seconds = u64::try_from(nanos.div_euclid(NANOS_PER_SECOND)).ok()?;
    let nanos = u32::try_from(nanos.rem_euclid(NANOS_PER_SECOND)).ok()?;
    Some(Duration::new(seconds, nanos))
}

/// Converts a duration to protobuf, saturating at `i64::MAX` seconds.
pub fn to_wire(duration: Duration) -> prost_types::Duration {
    duration.try_into().unwrap_or(prost_types::Duration {
        seconds: i64::MAX,
        nanos: 0,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn to_wire_saturates() {
        let time = Duration::from_millis(1_500);
        assert_eq!(parse(&to_wire(time)), Some(time));
        assert_eq!(to_wire(Duration::MAX).seconds, i64::MAX);
    }

    #[test]
    fn parse_rejects_negative_durations_without_panicking() {
        let parsed = |seconds, nanos| parse(&prost_types::Duration { seconds, nanos });
        assert_eq!(parsed(0, 0), Some(Duration::ZERO));
        assert_eq!(parsed(1, 500_000_000), Some(Duration::from_millis(1_500)));
        assert_eq!(parsed(2, -500_000_000), Some(Duration::from_millis(1_500)));
        assert_eq!(
            parsed(0, i32::MAX),
            Some(Duration::from_nanos(i32::MAX as u64))
        );
        assert_eq!(parsed(0, -1), None);
        assert_eq!(
            parsed(-1, i32::MAX),
            Some(Duration::from_nanos(1_147_483_647))
        );
        assert_eq!(parsed(i64::MIN, i32::MIN), None);
        assert_eq!(parsed(i64::MIN, i32::MAX), None);
        let longest = parsed(i64::MAX, i32::MAX).map(|duration| duration.as_secs());
        assert_eq!(longest, Some(i64::MAX as u64 + 2));
    }
}
