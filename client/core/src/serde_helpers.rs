//! Serializes durations as milliseconds, for `#[serde(serialize_with)]`.

use std::time::Duration;

use serde::Serializer;

/// Converts a duration to milliseconds, rounded down to whole microseconds.
fn rounded_milliseconds(duration: Duration) -> f64 {
    duration.as_micros() as f64 / 1_000.0
}

pub(crate) fn milliseconds<S: Serializer>(
    duration: &Duration,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.serialize_f64(rounded_milliseconds(*duration))
}

pub(crate) fn milliseconds_or_null<S: Serializer>(
    duration: &Option<Duration>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    match duration {
        Some(duration) => milliseconds(duration, serializer),
        None => serializer.serialize_none(),
    }
}
