//! Envoy settings, parsed from the `trimtab` object in the node metadata.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use prost_types::Value;
use prost_types::value::Kind;
use trimtab_registry::name::ServiceName;
pub use trimtab_registry::source::SourceNamespace;

use crate::adapters::xds::error::XdsError;
use crate::adapters::xds::names::SERVICES_MAX;

/// Maximum number of entries in a map-valued setting.
const ENTRIES_MAX: usize = 256;

/// Maximum length of a hostname, header name or cookie name.
const NAME_BYTES_MAX: usize = 253;
const NAME_RULE: &str = "must be 1 to 253 characters from [A-Za-z0-9._-]";

#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct EdgeConfig {
    /// `services`: the services to route to.
    pub services: BTreeSet<ServiceName>,
    /// `gateway`: whether every request goes to the only service, regardless of its host.
    pub is_gateway: bool,
    /// `namespace`: the Kubernetes namespace that a gateway runs in. The gateway doesn't route to a
    /// service that belongs to another namespace.
    pub namespace: Option<SourceNamespace>,
    /// `listen`: the address of the listener to configure through LDS.
    pub listen: Option<SocketAddr>,
    /// `group_names`: whether requests can target a group with the hostname `GROUP.SERVICE`.
    pub has_group_names: bool,
    /// `hosts`: maps lowercase public hostnames to services.
    pub hosts: BTreeMap<String, ServiceName>,
    /// `response_timeouts`: how long to wait for each service's response headers. The `*` entry is
    /// the default.
    pub response_timeouts: BTreeMap<String, Duration>,
    /// `keep_bucket_header`: whether callers on other machines may choose their bucket.
    pub keeps_bucket_header: bool,
    /// `exports_requests`: whether Envoy's bootstrap config exports request statistics.
    pub exports_requests: bool,
    /// `access_log`: whether Envoy logs each request to stdout.
    pub has_access_log: bool,
    /// `no_methods`: disables the per-method breakdown of request statistics.
    pub has_no_methods: bool,
    /// `no_bodies`: restricts response sampling during rollouts to headers.
    pub has_no_bodies: bool,
    /// `sticky_header` or `sticky_cookie`.
    pub sticky: Option<Sticky>,
    /// `trusted_proxies`: the number of trusted proxies in front of Envoy.
    pub trusted_proxies: u8,
}

/// How Envoy determines a user's bucket. Names are restricted to `[A-Za-z0-9._-]`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Sticky {
    /// Hashes the value of the named header.
    Header(String),
    /// Stores the bucket in the named cookie.
    Cookie(String),
}

impl EdgeConfig {
    pub(super) fn from_metadata(fields: &BTreeMap<String, Value>) -> Result<EdgeConfig, XdsError> {
        let service = |value: &Value| ServiceName::parse_ignoring_case(text(value)?).ok();
        let rule = format!("must be a list of at most {SERVICES_MAX} service names");
        let services: Option<BTreeSet<_>> =
            parse_field(fields, "trimtab.services", &rule, |value| {
                parse_list(value, SERVICES_MAX)?
                    .iter()
                    .map(service)
                    .collect()
            })?;

        let rule = format!(
            "must map hostnames (without ports) to services, with at most {ENTRIES_MAX} entries"
        );
        let hosts = parse_field(fields, "trimtab.hosts", &rule, |value| {
            parse_map(value, is_name, service)
        })?;

        let rule = format!(
            "must map services to timeouts between 0.001 and 86400 seconds, with at most \
             {ENTRIES_MAX} entries"
        );
        let timeouts = parse_field(fields, "trimtab.response_timeouts", &rule, |value| {
            parse_map(value, |key| key == "*" || is_name(key), parse_seconds)
        })?;

        let is_set = |path| {
            parse_field(fields, path, "must be true or false", parse_bool)
                .map(Option::unwrap_or_default)
        };
        let rule = "must be IP:PORT, for example 127.0.0.1:8080";
        let listen: Option<SocketAddr> = parse_field(fields, "trimtab.listen", rule, |value| {
            text(value)?.parse().ok()
        })?;
        let proxies = parse_field(
            fields,
            "trimtab.trusted_proxies",
            "must be an integer from 0 to 255",
            parse_u8,
        )?;

        let header = parse_field(fields, "trimtab.sticky_header", NAME_RULE, parse_name)?;
        let cookie = parse_field(fields, "trimtab.sticky_cookie", NAME_RULE, parse_name)?;
        if header.is_some() && cookie.is_some() {
            let rule = "cannot be combined with trimtab.sticky_header";
            return Err(XdsError::metadata("trimtab.sticky_cookie", rule));
        }

        let namespace = parse_field(
            fields,
            "trimtab.namespace",
            "must be SOURCE/NAMESPACE",
            |value| SourceNamespace::parse(text(value)?),
        )?;

        let services = services.unwrap_or_default();
        let is_gateway = is_set("trimtab.gateway")?;
        if is_gateway && services.len() != 1 {
            let rule = "must list exactly one service for a gateway";
            return Err(XdsError::metadata("trimtab.services", rule));
        }
        if listen.is_some() && services.is_empty() {
            let rule = "must list the services that Envoy routes to";
            return Err(XdsError::metadata("trimtab.services", rule));
        }

        Ok(EdgeConfig {
            services,
            is_gateway,
            namespace,
            listen,
            has_access_log: is_set("trimtab.access_log")?,
            has_group_names: is_set("trimtab.group_names")?,
            response_timeouts: timeouts.unwrap_or_default(),
            keeps_bucket_header: is_set("trimtab.keep_bucket_header")?,
            exports_requests: is_set("trimtab.exports_requests")?,
            has_no_methods: is_set("trimtab.no_methods")?,
            has_no_bodies: is_set("trimtab.no_bodies")?,
            hosts: hosts.unwrap_or_default(),
            sticky: header.map(Sticky::Header).or(cookie.map(Sticky::Cookie)),
            trusted_proxies: proxies.unwrap_or_default(),
        })
    }
}

/// Parses an optional field, using `rule` as the error message if `parse` returns `None`.
fn parse_field<T>(
    fields: &BTreeMap<String, Value>,
    path: &'static str,
    rule: &str,
    parse: impl Fn(&Value) -> Option<T>,
) -> Result<Option<T>, XdsError> {
    let value = fields.get(path.trim_start_matches("trimtab."));
    let parsed = value.map(|value| parse(value).ok_or_else(|| XdsError::metadata(path, rule)));
    parsed.transpose()
}

pub(super) fn text(value: &Value) -> Option<&str> {
    match &value.kind {
        Some(Kind::StringValue(text)) => Some(text),
        _ => None,
    }
}

fn is_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed)
}

fn parse_name(value: &Value) -> Option<String> {
    text(value).filter(|name| is_name(name)).map(str::to_owned)
}

/// Parses an object into a map with lowercase keys.
fn parse_map<T>(
    value: &Value,
    is_key: fn(&str) -> bool,
    parse: impl Fn(&Value) -> Option<T>,
) -> Option<BTreeMap<String, T>> {
    let entry = |(key, value): (&String, _)| {
        if !is_key(key) {
            return None;
        }
        Some((key.to_ascii_lowercase(), parse(value)?))
    };
    match &value.kind {
        Some(Kind::StructValue(map)) if map.fields.len() <= ENTRIES_MAX => {
            map.fields.iter().map(entry).collect()
        }
        _ => None,
    }
}

fn parse_seconds(value: &Value) -> Option<Duration> {
    match value.kind {
        Some(Kind::NumberValue(seconds @ 0.001..=86_400.0)) => {
            Some(Duration::from_secs_f64(seconds))
        }
        _ => None,
    }
}

fn parse_list(value: &Value, length_max: usize) -> Option<&[Value]> {
    match &value.kind {
        Some(Kind::ListValue(list)) if list.values.len() <= length_max => Some(&list.values),
        _ => None,
    }
}

fn parse_bool(value: &Value) -> Option<bool> {
    match value.kind {
        Some(Kind::BoolValue(flag)) => Some(flag),
        _ => None,
    }
}

fn parse_u8(value: &Value) -> Option<u8> {
    match value.kind {
        Some(Kind::NumberValue(number)) if f64::from(number as u8) == number => Some(number as u8),
        _ => None,
    }
}
