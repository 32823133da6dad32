//! Panic-free conversion of untrusted protobuf timestamps.

use std::time::{Duration, SystemTime};

use crate::duration;

/// The span from the Unix epoch to the year 10000, which RFC 3339 can't represent.
const RANGE: Duration = Duration::from_secs(253_402_300_800);

/// Converts a protobuf timestamp, returning `None` outside the years 1970 to 9999.
pub fn parse(wire: &prost_types::Timestamp) -> Option<SystemTime> {
    let since_epoch = prost_types::Duration {
        seconds: wire.seconds,
        nanos: wire.nanos,
    };
    after_epoch(duration::parse(&since_epoch)?)
}

/// Converts Unix seconds, returning `None` for 0 (unset) and for times after the year 9999.
pub fn from_seconds(seconds: u64) -> Option<SystemTime> {
    if seconds == 0 {
        return None;
    }
    after_epoch(Duration::from_secs(seconds))
}

fn after_epoch(elapsed: Duration) -> Option<SystemTime> {
    (elapsed < RANGE).then(|| SystemTime::UNIX_EPOCH + elapsed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_outside_of_rfc_3339_is_none() {
        let at = |seconds, nanos| parse(&prost_types::Timestamp { seconds, nanos });
        let end = RANGE.as_secs() as i64;
        assert_eq!(at(0, 0), Some(SystemTime::UNIX_EPOCH));
        assert!(at(end - 1, 0).is_some());
        assert_eq!(at(end - 1, 1_000_000_000), None);
        assert_eq!(at(-1, 0), None);
        assert_eq!(at(i64::MAX, i32::MAX), None);
        assert_eq!(from_seconds(0), None);
        assert_eq!(from_seconds(u64::MAX), None);
    }
}
