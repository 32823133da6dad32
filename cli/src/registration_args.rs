//! Flags of the commands that register an instance.

use std::ops::RangeInclusive;
use std::time::Duration;

use clap::Args;
use trimtab_client::{Protocol, RegistrationBuilder};
use trimtab_proto::metrics_endpoint;

use crate::args::duration;

#[derive(Debug, Clone, Args)]
pub(crate) struct RegistrationArgs {
    /// Unique within the service. A drain by an operator belongs to the id, also after a restart in
    /// the same group [default: the address]
    #[arg(long)]
    pub(crate) id: Option<String>,

    /// Its failure domain
    #[arg(long)]
    pub(crate) zone: Option<String>,

    /// Its weight within its group, 1 to 10,000 [default: 100]
    #[arg(long, value_name = "N")]
    capacity: Option<u32>,

    /// Data for callers. Can be given several times
    #[arg(long, value_name = "KEY=VALUE", value_parser = pair)]
    metadata: Vec<(String, String)>,

    /// What it speaks: http1 or http2. Envoy converts each request to it [default: the version of
    /// each request]
    #[arg(long, value_parser = protocol)]
    protocol: Option<Protocol>,

    /// Its Prometheus endpoint, such as /metrics or :9090/metrics. Rollouts also judge it by these
    #[arg(long, value_name = "[:PORT]/PATH", value_parser = metrics)]
    pub(crate) metrics: Option<String>,

    /// How long it stays registered without keepalives, 3s to 10m [default: 15s]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    ttl: Option<Duration>,

    /// It serves TLS with the certificate of --tls. Callers accept only this identity there
    #[arg(long)]
    pub(crate) serves_tls: bool,
}

/// Limits of the registry, checked before the program is started.
const NAME_BYTES_MAX: usize = 63;
const ID_BYTES_MAX: usize = 253;
const CAPACITY: RangeInclusive<u32> = 1..=10_000;
const TTL: RangeInclusive<Duration> = Duration::from_secs(3)..=Duration::from_secs(600);

/// A flag value that the registry would reject.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InvalidFlag {
    #[error(
        "{flag} {name:?} must be 1 to {NAME_BYTES_MAX} of [a-z0-9_-], \
         starting and ending with a letter or digit, and not trimtab"
    )]
    Service { flag: &'static str, name: String },
    #[error(
        "{flag} {value:?} must be 1 to {bytes_max} of [A-Za-z0-9._-], \
         starting and ending with a letter or digit"
    )]
    Name {
        flag: &'static str,
        value: String,
        bytes_max: usize,
    },
    #[error("--capacity {capacity} must be 1 to 10000")]
    Capacity { capacity: u32 },
    #[error("--ttl {} must be 3s to 10m", humantime::format_duration(*.ttl))]
    Ttl { ttl: Duration },
}

impl RegistrationArgs {
    /// Checks the names and limits. The registry checks them again later.
    ///
    /// # Errors
    /// The message has the flag, its value and the rule.
    pub(crate) fn check(&self, service: &str, group: &str) -> Result<(), InvalidFlag> {
        check_service("--service", service)?;
        check_name("--group", group, NAME_BYTES_MAX)?;

        // An id with a colon is an address, to which the rules for names do not apply.
        if let Some(id) = self.id.as_ref().filter(|id| !id.contains(':')) {
            check_name("--id", id, ID_BYTES_MAX)?;
        }
        if let Some(zone) = self.zone.as_ref().filter(|zone| !zone.is_empty()) {
            check_name("--zone", zone, ID_BYTES_MAX)?;
        }

        if let Some(capacity) = self
            .capacity
            .filter(|capacity| !CAPACITY.contains(capacity))
        {
            return Err(InvalidFlag::Capacity { capacity });
        }
        if let Some(ttl) = self.ttl.filter(|ttl| !TTL.contains(ttl)) {
            return Err(InvalidFlag::Ttl { ttl });
        }
        Ok(())
    }

    pub(crate) fn apply(&self, mut instance: RegistrationBuilder) -> RegistrationBuilder {
        if let Some(id) = &self.id {
            instance = instance.id(id);
        }
        if let Some(zone) = &self.zone {
            instance = instance.zone(zone);
        }
        if let Some(capacity) = self.capacity {
            instance = instance.capacity(capacity);
        }
        if let Some(ttl) = self.ttl {
            instance = instance.ttl(ttl);
        }
        if self.serves_tls {
            instance = instance.tls(true);
        }
        for (key, value) in &self.metadata {
            instance = instance.metadata(key, value);
        }
        if let Some(endpoint) = &self.metrics {
            instance = instance.metrics(endpoint);
        }
        if let Some(protocol) = self.protocol {
            instance = instance.protocol(protocol);
        }
        instance
    }
}

/// Checks that a service can have this name. `flag` names it in the error.
pub(crate) fn check_service(flag: &'static str, name: &str) -> Result<(), InvalidFlag> {
    let is_plain = !name.contains(|c: char| c == '.' || c.is_ascii_uppercase());
    if is_name(name, NAME_BYTES_MAX) && is_plain && name != "trimtab" {
        return Ok(());
    }
    Err(InvalidFlag::Service {
        flag,
        name: name.to_owned(),
    })
}

fn check_name(flag: &'static str, value: &str, bytes_max: usize) -> Result<(), InvalidFlag> {
    if is_name(value, bytes_max) {
        return Ok(());
    }
    Err(InvalidFlag::Name {
        flag,
        value: value.to_owned(),
        bytes_max,
    })
}

fn is_name(value: &str, bytes_max: usize) -> bool {
    let is_end = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_alphanumeric);
    let bytes = value.as_bytes();
    bytes.len() <= bytes_max
        && is_end(bytes.first())
        && is_end(bytes.last())
        && bytes
            .iter()
            .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(byte))
}

fn protocol(text: &str) -> Result<Protocol, &'static str> {
    match text {
        "http1" => Ok(Protocol::Http1),
        "http2" => Ok(Protocol::Http2),
        _ => Err("must be http1 or http2"),
    }
}

fn metrics(text: &str) -> Result<String, String> {
    metrics_endpoint::parse(text)
        .map(|_| text.to_owned())
        .ok_or_else(|| format!("must be {}", metrics_endpoint::RULE))
}

fn pair(text: &str) -> Result<(String, String), String> {
    text.split_once('=')
        .filter(|(key, _)| !key.is_empty())
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .ok_or_else(|| format!("{text:?} is not KEY=VALUE, for example build=1234"))
}
