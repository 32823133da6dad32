//! The settings of an Envoy, from `trimtab` in the metadata of its node (pure).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use prost_types::Value;
use prost_types::value::Kind;
use trimtab_registry::name::ServiceName;
pub use trimtab_registry::source::SourceNamespace;

use crate::adapters::xds::error::XdsError;
use crate::adapters::xds::names::SERVICES_MAX;

const ENTRIES_MAX: usize = 256;

/// Maximum length of the name of a host, a header or a cookie.
const NAME_BYTES_MAX: usize = 253;
const NAME_RULE: &str = "must be 1 to 253 of [A-Za-z0-9._-]";

#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct EdgeConfig {
    /// `services`: the services to route to. Empty: all.
    pub services: BTreeSet<ServiceName>,
    /// `namespace`: makes the Envoy a gateway, which routes only to the services of this namespace.
    pub namespace: Option<SourceNamespace>,
    /// `listen`: the address of a listener that is served by LDS.
    pub listen: Option<SocketAddr>,
    /// `ingress_listen`: the address of a gateway's second listener, which serves only `hosts`.
    pub ingress_listen: Option<SocketAddr>,
    /// `group_names`: whether the host `GROUP.SERVICE` reaches that group.
    pub has_group_names: bool,
    /// `hosts`: public names in lower case, each with its service.
    pub hosts: BTreeMap<String, ServiceName>,
    /// `response_timeouts`: the seconds until the response headers, by service. `*`: of all others.
    pub response_timeouts: BTreeMap<String, Duration>,
    /// `keep_bucket_header`: whether callers on other machines may choose their bucket.
    pub keeps_bucket_header: bool,
    /// `exports_requests`: whether its bootstrap exports the statistics of calls.
    pub exports_requests: bool,
    /// `no_methods`: whether these count all methods as one.
    pub has_no_methods: bool,
    /// `no_bodies`: whether the samples for a rollout have only headers.
    pub has_no_bodies: bool,
    /// `sticky_header` or `sticky_cookie`.
    pub sticky: Option<Sticky>,
    /// `trusted_proxies`: the number of proxies before the Envoy.
    pub trusted_proxies: u8,
}

/// Where Envoy finds the bucket of a user. The names have only `[A-Za-z0-9._-]`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Sticky {
    /// The hash of the header with this name.
    Header(String),
    /// The cookie with this name, which Envoy sets.
    Cookie(String),
}

impl EdgeConfig {
    pub(super) fn from_metadata(fields: &BTreeMap<String, Value>) -> Result<EdgeConfig, XdsError> {
        let service = |value: &Value| ServiceName::parse_ignoring_case(text(value)?).ok();
        let rule = format!("must be a list of at most {SERVICES_MAX} names of services");
        let services = field(fields, "trimtab.services", &rule, |value| {
            list(value, SERVICES_MAX)?.iter().map(service).collect()
        })?;

        let rule = format!("must map at most {ENTRIES_MAX} host names without a port to services");
        let hosts = field(fields, "trimtab.hosts", &rule, |value| {
            map(value, is_name, service)
        })?;

        let rule = format!("must map at most {ENTRIES_MAX} services to 0.001 to 86400 seconds");
        let timeouts = field(fields, "trimtab.response_timeouts", &rule, |value| {
            map(value, |key| key == "*" || is_name(key), seconds)
        })?;

        let is_set = |path| {
            field(fields, path, "must be true or false", flag).map(Option::unwrap_or_default)
        };
        let rule = "must be IP:PORT, for example 127.0.0.1:8080";
        let address = |path| field(fields, path, rule, |value| text(value)?.parse().ok());
        let proxies = field(fields, "trimtab.trusted_proxies", "must be 0 to 255", count)?;

        let header = field(fields, "trimtab.sticky_header", NAME_RULE, name)?;
        let cookie = field(fields, "trimtab.sticky_cookie", NAME_RULE, name)?;
        if header.is_some() && cookie.is_some() {
            let rule = "must not be set together with trimtab.sticky_header";
            return Err(XdsError::metadata("trimtab.sticky_cookie", rule));
        }

        let namespace = field(
            fields,
            "trimtab.namespace",
            "must be SOURCE/NAMESPACE",
            |value| SourceNamespace::parse(text(value)?),
        )?;

        Ok(EdgeConfig {
            namespace,
            services: services.unwrap_or_default(),
            listen: address("trimtab.listen")?,
            ingress_listen: address("trimtab.ingress_listen")?,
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

/// Reads an optional field. It breaks `rule` if `parse` returns `None`.
fn field<T>(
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

fn name(value: &Value) -> Option<String> {
    text(value).filter(|name| is_name(name)).map(str::to_owned)
}

/// Reads an object, and converts its keys to lower case.
fn map<T>(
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

fn seconds(value: &Value) -> Option<Duration> {
    match value.kind {
        Some(Kind::NumberValue(seconds @ 0.001..=86_400.0)) => {
            Some(Duration::from_secs_f64(seconds))
        }
        _ => None,
    }
}

fn list(value: &Value, length_max: usize) -> Option<&[Value]> {
    match &value.kind {
        Some(Kind::ListValue(list)) if list.values.len() <= length_max => Some(&list.values),
        _ => None,
    }
}

fn flag(value: &Value) -> Option<bool> {
    match value.kind {
        Some(Kind::BoolValue(flag)) => Some(flag),
        _ => None,
    }
}

fn count(value: &Value) -> Option<u8> {
    match value.kind {
        Some(Kind::NumberValue(number)) if f64::from(number as u8) == number => Some(number as u8),
        _ => None,
    }
}
