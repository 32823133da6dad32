//! Converts durations.

use std::time::Duration;

/// Converts a duration to protobuf, saturating on overflow.
pub(crate) fn duration(duration: Duration) -> prost_types::Duration {
    prost_types::Duration::try_from(duration).unwrap_or(prost_types::Duration {
        seconds: i64::MAX,
        nanos: 0,
    })
}
