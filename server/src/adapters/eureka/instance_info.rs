//! Eureka's wire representation of an instance.
//!
//! Take care when adding fields: clients reject the entire list if any entry has an unknown field.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use super::format::{XmlError, xml_to_json};

/// The body of a registration request.
#[derive(Debug, Deserialize, Serialize)]
pub struct Envelope {
    pub instance: InstanceInfo,
}

#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct InstanceInfo {
    #[serde(deserialize_with = "lenient")]
    pub(super) instance_id: String,
    pub(super) app: String,
    pub(super) host_name: String,
    #[serde(deserialize_with = "lenient")]
    pub(super) ip_addr: String,
    pub(super) status: InstanceStatus,
    /// Required by Spring Actuator when it looks up its own instance.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    pub(super) overridden_status: Option<InstanceStatus>,
    pub(super) port: Port,
    pub(super) secure_port: Port,
    /// Comma-separated names that callers use to look up the instance.
    #[serde(deserialize_with = "lenient")]
    pub(super) vip_address: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) home_page_url: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) status_page_url: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) health_check_url: Option<String>,
    #[serde(skip_deserializing, serialize_with = "serialize_data_center")]
    pub(super) data_center_info: (),
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) lease_info: Option<LeaseInfo>,
    #[serde(deserialize_with = "deserialize_metadata")]
    pub(super) metadata: BTreeMap<String, String>,
    /// Milliseconds since the Unix epoch. Spring sets this once, at process startup.
    #[serde(deserialize_with = "lenient")]
    pub(super) last_updated_timestamp: i64,
    /// Increases whenever the instance changes or re-registers after losing its lease.
    #[serde(deserialize_with = "lenient")]
    pub(super) last_dirty_timestamp: i64,
    #[serde(skip_deserializing)]
    pub(super) action_type: Action,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(super) enum InstanceStatus {
    #[default]
    Up,
    Starting,
    Down,
    OutOfService,
    Unknown,
}

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize)]
#[serde(rename_all = "UPPERCASE")]
pub(super) enum Action {
    /// Adds the entry, replacing any existing one with the same ID.
    #[default]
    Added,
    Deleted,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub(super) struct Port {
    #[serde(rename = "$", deserialize_with = "lenient")]
    pub(super) number: u16,
    #[serde(
        rename = "@enabled",
        deserialize_with = "lenient",
        serialize_with = "as_text"
    )]
    pub(super) is_enabled: bool,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct LeaseInfo {
    #[serde(deserialize_with = "lenient")]
    pub(super) renewal_interval_in_secs: u32,
    #[serde(deserialize_with = "lenient")]
    pub(super) duration_in_secs: u32,
}

/// A registration body that doesn't describe an instance.
#[derive(Debug, thiserror::Error)]
#[error("invalid Eureka instance in request body: {0}")]
pub struct InvalidBody(#[from] BodyError);

/// The parsing step that failed.
#[derive(Debug, thiserror::Error)]
enum BodyError {
    #[error(transparent)]
    Xml(XmlError),
    #[error(transparent)]
    Json(serde_json::Error),
    #[error(transparent)]
    Field(serde_path_to_error::Error<serde_json::Error>),
}

impl InstanceInfo {
    /// Parses a JSON or XML registration body.
    ///
    /// # Errors
    ///
    /// Fails if the body is malformed or a field is invalid.
    pub fn parse(body: &[u8]) -> Result<InstanceInfo, InvalidBody> {
        let document = if body.trim_ascii_start().starts_with(b"<") {
            xml_to_json(&String::from_utf8_lossy(body)).map_err(BodyError::Xml)?
        } else {
            serde_json::from_slice(body).map_err(BodyError::Json)?
        };

        let Envelope { instance } =
            serde_path_to_error::deserialize(document).map_err(BodyError::Field)?;
        Ok(instance)
    }

    /// Returns the instance ID. Like Eureka, falls back to the hostname for older clients that
    /// don't send one.
    pub(super) fn id(&self) -> &str {
        match self.instance_id.as_str() {
            "" => &self.host_name,
            id => id,
        }
    }
}

/// Deserializes a value that may or may not be quoted, since Eureka implementations differ on
/// numbers and booleans.
fn lenient<'de, D, T>(input: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Default + FromStr<Err: Display>,
{
    match into_text(Value::deserialize(input)?) {
        Some(text) => text.parse().map_err(D::Error::custom),
        None => Ok(T::default()),
    }
}

fn deserialize_metadata<'de, D: Deserializer<'de>>(
    input: D,
) -> Result<BTreeMap<String, String>, D::Error> {
    let pairs = Option::<BTreeMap<String, Value>>::deserialize(input)?.unwrap_or_default();
    // Java clients serialize an empty map with an `@class` key, which isn't real metadata.
    Ok(pairs
        .into_iter()
        .filter(|(key, _)| key != "@class")
        .filter_map(|(key, value)| Some((key, into_text(value)?)))
        .collect())
}

fn into_text(value: Value) -> Option<String> {
    match value {
        Value::Null => None,
        Value::String(text) => Some(text),
        other => Some(other.to_string()),
    }
}

fn as_text<S: Serializer>(value: &bool, output: S) -> Result<S::Ok, S::Error> {
    output.collect_str(value)
}

fn serialize_data_center<S: Serializer>((): &(), output: S) -> Result<S::Ok, S::Error> {
    output.collect_map([
        (
            "@class",
            "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo",
        ),
        ("name", "MyOwn"),
    ])
}
