//! The JSON representation of [`v1`](crate::v1) messages, as printed by `trimtab --output json`.
//!
//! Every message implements `serde::Serialize`. Fields keep their `.proto` names and are included
//! even when empty.
//!
//! | Field type | JSON |
//! |---|---|
//! | enum | the name, such as `"rolled_back"`, or `"unknown"` if unset or from a newer release |
//! | `Duration` | milliseconds, with `_ms` appended to the field name |
//! | `Timestamp`, or Unix seconds in a `*_at` field | RFC 3339 |
//! | `fixed64` (an ID or hash) | 16 hexadecimal digits, because JavaScript rounds large numbers |
//! | `repeated GroupWeight` | an object, such as `{"v41": 10000}` |
//! | `oneof` | an object containing the field that is set |
//! | unset message, `oneof` or `optional`; invalid time; empty `identity` | `null` |
//!
//! This differs from the canonical protobuf JSON mapping, which encodes revisions and durations as
//! strings that scripts can't compare numerically.
//!
//! The generated code calls this module's serializers. `codegen/src/json.rs` chooses one for each
//! field and lists the exceptions.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::v1::GroupWeight;
use crate::{duration, timestamp};

/// A singular, optional or repeated field of type `T`.
pub(crate) trait Field<T> {
    /// Serializes the result of `convert` for each value.
    fn serialize_as<U: Serialize, S: Serializer>(
        &self,
        serializer: S,
        convert: impl Fn(&T) -> U,
    ) -> Result<S::Ok, S::Error>;
}

impl<T> Field<T> for T {
    fn serialize_as<U: Serialize, S: Serializer>(
        &self,
        serializer: S,
        convert: impl Fn(&T) -> U,
    ) -> Result<S::Ok, S::Error> {
        convert(self).serialize(serializer)
    }
}

impl<T> Field<T> for Option<T> {
    fn serialize_as<U: Serialize, S: Serializer>(
        &self,
        serializer: S,
        convert: impl Fn(&T) -> U,
    ) -> Result<S::Ok, S::Error> {
        self.as_ref().map(convert).serialize(serializer)
    }
}

impl<T> Field<T> for Vec<T> {
    fn serialize_as<U: Serialize, S: Serializer>(
        &self,
        serializer: S,
        convert: impl Fn(&T) -> U,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.iter().map(convert))
    }
}

/// Serializes an enum number as the name of the corresponding `E` variant.
pub(crate) fn name<E, F, S>(field: &F, serializer: S) -> Result<S::Ok, S::Error>
where
    E: TryFrom<i32> + Default + Serialize,
    F: Field<i32>,
    S: Serializer,
{
    field.serialize_as(serializer, |number| {
        E::try_from(*number).unwrap_or_default()
    })
}

pub(crate) fn milliseconds<S: Serializer>(
    field: &impl Field<prost_types::Duration>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    field.serialize_as(serializer, |wire| duration::parse(wire).map(as_millis))
}

pub(crate) fn milliseconds_or_zero<S: Serializer>(
    field: &Option<prost_types::Duration>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    milliseconds(&field.unwrap_or_default(), serializer)
}

pub(crate) fn timestamp<S: Serializer>(
    field: &impl Field<prost_types::Timestamp>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    field.serialize_as(serializer, |wire| timestamp::parse(wire).map(as_rfc3339))
}

pub(crate) fn unix_seconds<S: Serializer>(
    field: &impl Field<u64>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    field.serialize_as(serializer, |seconds| {
        timestamp::from_seconds(*seconds).map(as_rfc3339)
    })
}

pub(crate) fn hexadecimal<S: Serializer>(
    field: &impl Field<u64>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    field.serialize_as(serializer, |number| format!("{number:016x}"))
}

pub(crate) fn weights<S: Serializer>(
    field: &[GroupWeight],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let weights = field.iter();
    serializer.collect_map(weights.map(|weight| (&weight.group, weight.basis_points)))
}

pub(crate) fn bytes<S: Serializer>(field: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(field)
}

pub(crate) fn negated<S: Serializer>(field: &bool, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bool(!field)
}

pub(crate) fn null_if_empty<T, S>(field: &T, serializer: S) -> Result<S::Ok, S::Error>
where
    T: Default + PartialEq + Serialize,
    S: Serializer,
{
    let is_set = *field != T::default();
    is_set.then_some(field).serialize(serializer)
}

/// Deserializes the name of an `E` variant into its enum number.
pub(crate) fn from_name<'de, E, D>(deserializer: D) -> Result<i32, D::Error>
where
    E: Deserialize<'de> + Into<i32>,
    D: Deserializer<'de>,
{
    E::deserialize(deserializer).map(Into::into)
}

pub(crate) fn from_milliseconds<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<prost_types::Duration>, D::Error> {
    let duration = Duration::from_millis(u64::deserialize(deserializer)?);
    duration.try_into().map(Some).map_err(de::Error::custom)
}

/// Converts to fractional milliseconds, truncated to microsecond precision.
fn as_millis(duration: Duration) -> f64 {
    duration.as_micros() as f64 / 1_000.0
}

fn as_rfc3339(time: SystemTime) -> String {
    humantime::format_rfc3339_millis(time).to_string()
}
