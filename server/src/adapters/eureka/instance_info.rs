//! An instance in Eureka's API. A client rejects a whole list if one entry has an unknown field.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use super::format::{XmlError, xml_to_json};

/// The body of a registration.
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
    /// Actuator needs it when it reads its own instance.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    pub(super) overridden_status: Option<InstanceStatus>,
    pub(super) port: Port,
    pub(super) secure_port: Port,
    /// The names by which callers find it, separated by commas.
    #[serde(deserialize_with = "lenient")]
    pub(super) vip_address: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) home_page_url: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) status_page_url: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) health_check_url: Option<String>,
    #[serde(skip_deserializing, serialize_with = "own_data_center")]
    pub(super) data_center_info: (),
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) lease_info: Option<LeaseInfo>,
    #[serde(deserialize_with = "texts")]
    pub(super) metadata: BTreeMap<String, String>,
    /// Spring sets it once, at the start of the process. In milliseconds since 1970.
    #[serde(deserialize_with = "lenient")]
    pub(super) last_updated_timestamp: i64,
    /// Rises with each change, and with each registration after a lost lease.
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
    /// It also replaces an entry with the same id.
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
#[error("the body must be an instance in Eureka's JSON or XML: {0}")]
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
    /// Reads the body of a registration.
    ///
    /// # Errors
    /// The body is malformed, or a field is invalid.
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

    /// Older clients send no id. Eureka then uses the host.
    pub(super) fn id(&self) -> &str {
        match self.instance_id.as_str() {
            "" => &self.host_name,
            id => id,
        }
    }
}

/// Clients and servers send numbers and booleans with or without quotes.
fn lenient<'de, D, T>(input: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Default + FromStr<Err: Display>,
{
    match text(Value::deserialize(input)?) {
        Some(text) => text.parse().map_err(D::Error::custom),
        None => Ok(T::default()),
    }
}

fn texts<'de, D: Deserializer<'de>>(input: D) -> Result<BTreeMap<String, String>, D::Error> {
    let pairs = Option::<BTreeMap<String, Value>>::deserialize(input)?.unwrap_or_default();
    // Java names the class of an empty map.
    Ok(pairs
        .into_iter()
        .filter(|(key, _)| key != "@class")
        .filter_map(|(key, value)| Some((key, text(value)?)))
        .collect())
}

fn text(value: Value) -> Option<String> {
    match value {
        Value::Null => None,
        Value::String(text) => Some(text),
        other => Some(other.to_string()),
    }
}

fn as_text<S: Serializer>(value: &bool, output: S) -> Result<S::Ok, S::Error> {
    output.collect_str(value)
}

fn own_data_center<S: Serializer>((): &(), output: S) -> Result<S::Ok, S::Error> {
    output.collect_map([
        (
            "@class",
            "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo",
        ),
        ("name", "MyOwn"),
    ])
}
