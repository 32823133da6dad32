//! Converts between Eureka instances and registry instances.
//!
//! Eureka-specific fields are stored as metadata, which keeps the state machine independent of
//! Eureka.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use http::Uri;
use trimtab_proto::address::is_link_local_or_metadata;
use trimtab_proto::eureka::ID_KEY;
use trimtab_proto::metrics_endpoint;
use trimtab_registry::command::Register;
use trimtab_registry::instance::{
    CAPACITY_DEFAULT, Capacity, DeclaredStatus, Instance, InstanceSpec, Metadata, Status,
    TTL_MS_MAX, TTL_MS_MIN, Ttl,
};
use trimtab_registry::name::{Address, GroupName, InstanceId, ServiceName, Zone};
use trimtab_registry::rejection::Invalid;
use trimtab_registry::text::Identity;
use trimtab_registry::timestamp::Timestamp;

use super::instance_info::{InstanceInfo, InstanceStatus, LeaseInfo, Port};
use crate::convert;

const PREFIX: &str = "trimtab.eureka.";
const IP_KEY: &str = "trimtab.eureka.ip";
const SECURE_KEY: &str = "trimtab.eureka.secure";
const STARTED_KEY: &str = "trimtab.eureka.started";
const CHANGED_KEY: &str = "trimtab.eureka.changed";

/// Metadata key whose value lists the client's metadata keys that were dropped as invalid or too
/// large.
pub(super) const DROPPED_KEY: &str = "trimtab.eureka.dropped";
const DROPPED_BYTES_MAX: usize = 200;

/// Metadata keys for the instance's URLs.
///
/// URLs that point to the instance's own address are stored as paths, so that instances can share
/// the strings in memory.
const URL_KEYS: [&str; 3] = [
    "trimtab.eureka.home",
    "trimtab.eureka.info",
    "trimtab.eureka.health",
];

const GROUP_KEY: &str = "trimtab.group";
const ZONE_KEY: &str = "zone";

/// Metadata key for an instance's weight.
///
/// The weight is already reflected in the instance's slots. It's never sent to callers, because
/// Spring's weighted load balancer would apply it a second time.
pub(super) const WEIGHT_KEY: &str = "weight";

/// Eureka's default lease duration.
const DEFAULT_LEASE_SECONDS: u32 = 90;

pub(super) fn service(app: &str) -> Result<ServiceName, Invalid> {
    convert::parse_new_service(&app.to_ascii_lowercase())
        .map_err(|invalid| invalid.at("spring.application.name"))
}

pub(super) fn instance_id(original: &str) -> Result<InstanceId, Invalid> {
    let is_special = |c: char| !c.is_ascii_alphanumeric();
    let sanitized = original
        .trim_matches(is_special)
        .replace(|c| is_special(c) && !".-".contains(c), "_");
    let rule = "must contain a letter or digit and be at most 253 characters long";
    InstanceId::parse(&sanitized)
        .map_err(|_| Invalid::new("eureka.instance.instance-id", original, rule))
}

pub(super) fn is_eureka_instance(instance: &Instance) -> bool {
    instance.metadata().get(ID_KEY).is_some()
}

/// Returns the instance's ID as Eureka clients know it, before sanitization.
pub(super) fn original_id(instance: &Instance) -> String {
    instance
        .metadata()
        .get(ID_KEY)
        .unwrap_or(instance.id().as_str())
        .to_owned()
}

/// Converts a Eureka instance to a registration command.
///
/// Fields that depend on the client or the current time are left for the caller to fill in. Any
/// status other than UP becomes STARTING.
///
/// Invalid metadata is dropped, since the instance can serve without it. An invalid group is an
/// error, though, because falling back to the default group could expose the instance to live
/// traffic.
///
/// # Errors
///
/// Fails if a required field is invalid. The error identifies the Spring property to fix.
pub fn to_command(info: &InstanceInfo) -> Result<Register, Invalid> {
    let service = service(&info.app)?;
    // Callers look up services by virtual hostname. Allowing it to differ from the application name
    // would let one service hijack another's traffic.
    if !info.vip_address.is_empty() && !info.vip_address.eq_ignore_ascii_case(&info.app) {
        return Err(Invalid::new(
            "eureka.instance.virtual-host-name",
            &info.vip_address,
            "must match the application name",
        ));
    }

    let address = parse_address(info)?;
    let value = |key, default| info.metadata.get(key).map_or(default, String::as_str);
    let weight = value(WEIGHT_KEY, "1").parse::<u16>().ok();
    let capacity = weight
        .and_then(|weight| Capacity::new(u32::from(weight) * u32::from(CAPACITY_DEFAULT)).ok());
    let zone = Zone::parse(value(ZONE_KEY, "")).ok();

    let mut dropped = Vec::new();
    if capacity.is_none() {
        dropped.push(WEIGHT_KEY);
    }
    if zone.is_none() {
        dropped.push(ZONE_KEY);
    }
    let metadata = build_metadata(info, &address, dropped)?;

    let process = format!("{} {}", info.id(), info.last_updated_timestamp);
    let instance = InstanceSpec {
        id: instance_id(info.id())?,
        group: GroupName::parse(value(GROUP_KEY, "main"))
            .map_err(|invalid| invalid.at("eureka.instance.metadata-map.trimtab.group"))?,
        zone: zone.unwrap_or_default(),
        capacity: capacity.unwrap_or_default(),
        metadata,
        address,
        status: match info.status {
            InstanceStatus::Up => DeclaredStatus::Ready,
            _ => DeclaredStatus::Starting,
        },
        process_id: NonZeroU32::new(crc32fast::hash(process.as_bytes())),
        first_lease: None,
        tls_identity: None,
        may_take_address: false,
        registered_by: Identity::default(),
    };
    Ok(Register {
        service,
        instance,
        ttl: lease_ttl(info.lease_info.unwrap_or_default())?,
        at: Timestamp::UNIX_EPOCH,
        known_route: None,
        started: None,
    })
}

/// Converts a registry instance to a Eureka instance with a single round-robin slot.
pub fn to_info(service: &ServiceName, instance: &Instance) -> InstanceInfo {
    let stored = instance.metadata();
    let address = instance.address();
    let (host, port_text) = address.as_str().rsplit_once(':').unwrap_or_default();
    let port = |is_enabled| Port {
        number: port_text.parse().unwrap_or_default(),
        is_enabled,
    };

    let is_secure = stored.get(SECURE_KEY).is_some() || instance.tls_identity().is_some();
    let time = |key| {
        stored
            .get(key)
            .and_then(|text| text.parse().ok())
            .unwrap_or_default()
    };
    let [home_page_url, status_page_url, health_check_url] = URL_KEYS.map(|key| {
        stored.get(key).map(|url| {
            if url.starts_with('/') {
                format!("http://{address}{url}")
            } else {
                url.to_owned()
            }
        })
    });

    let zone = match instance.zone().as_str() {
        "" => None,
        zone => Some((ZONE_KEY, zone)),
    };
    let metadata = stored
        .iter()
        .filter(|(key, _)| !key.starts_with("trimtab.") && *key != WEIGHT_KEY)
        .chain(zone)
        .chain([(GROUP_KEY, instance.group().as_str())]);

    let duration_in_secs = (instance.ttl().as_millis() / 1_000) as u32;
    InstanceInfo {
        instance_id: original_id(instance),
        app: service.as_str().to_ascii_uppercase(),
        host_name: host.to_owned(),
        ip_addr: stored
            .get(IP_KEY)
            .filter(|ip| is_routable(ip))
            .unwrap_or(host)
            .to_owned(),
        status: match instance.status() {
            Status::Ready | Status::Suspect => InstanceStatus::Up,
            Status::Starting => InstanceStatus::Starting,
            Status::Draining if instance.force_drained => InstanceStatus::OutOfService,
            Status::Draining => InstanceStatus::Down,
        },
        port: port(!is_secure),
        secure_port: port(is_secure),
        vip_address: service.to_string(),
        home_page_url,
        status_page_url,
        health_check_url,
        lease_info: Some(LeaseInfo {
            renewal_interval_in_secs: duration_in_secs / 3,
            duration_in_secs,
        }),
        metadata: metadata
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect(),
        last_updated_timestamp: time(STARTED_KEY),
        last_dirty_timestamp: time(CHANGED_KEY),
        ..InstanceInfo::default()
    }
}

/// Returns whether an instance's `ipAddr` may be passed on. Some callers prefer it to the host.
fn is_routable(ip: &str) -> bool {
    ip.parse().is_ok_and(|ip| !is_link_local_or_metadata(ip))
}

/// Returns the address that Spring would connect to, preferring the secure port if it's enabled.
pub(super) fn parse_address(info: &InstanceInfo) -> Result<Address, Invalid> {
    let port = if info.secure_port.is_enabled {
        info.secure_port
    } else {
        info.port
    };
    let address = match info.host_name.parse() {
        Ok(ip) => std::net::SocketAddr::new(ip, port.number).to_string(),
        Err(_) => format!("{}:{}", info.host_name, port.number),
    };
    Address::parse(&address).map_err(|invalid| invalid.at("eureka.instance.hostname and port"))
}

/// Returns the lease TTL, extended if necessary to twice the keepalive interval.
///
/// An instance becomes suspect after two thirds of its TTL. With too short a TTL, a healthy
/// instance would become suspect between keepalives.
fn lease_ttl(lease: LeaseInfo) -> Result<Ttl, Invalid> {
    let seconds =
        NonZeroU32::new(lease.duration_in_secs).map_or(DEFAULT_LEASE_SECONDS, NonZeroU32::get);
    let millis = (u64::from(seconds) * 1_000).clamp(TTL_MS_MIN, TTL_MS_MAX);
    let interval = lease.renewal_interval_in_secs;
    Ttl::from_millis(millis.max(u64::from(interval) * 2_000)).map_err(|_| {
        Invalid::new(
            "eureka.instance.lease-renewal-interval-in-seconds",
            interval,
            "must be at most 300",
        )
    })
}

/// Builds the instance's metadata from the required entries, plus any optional ones that are valid
/// and fit.
fn build_metadata<'a>(
    info: &'a InstanceInfo,
    address: &Address,
    mut dropped: Vec<&'a str>,
) -> Result<Metadata, Invalid> {
    let origin = format!("http://{address}");
    let urls = [
        &info.home_page_url,
        &info.status_page_url,
        &info.health_check_url,
    ]
    .map(|url| {
        url.as_deref()
            .map(|url| without_origin(url, &origin).to_owned())
    });

    let has_distinct_ip = !info.ip_addr.is_empty() && info.ip_addr != info.host_name;
    let required_entries = [
        (ID_KEY, Some(info.id().to_owned())),
        (IP_KEY, has_distinct_ip.then(|| info.ip_addr.clone())),
        (
            SECURE_KEY,
            info.secure_port.is_enabled.then(|| true.to_string()),
        ),
        (STARTED_KEY, Some(info.last_updated_timestamp.to_string())),
        (CHANGED_KEY, Some(info.last_dirty_timestamp.to_string())),
        ("trimtab.protocol", Some("http1".to_owned())),
        // Reserve space for the list of dropped keys, which is filled in below.
        (DROPPED_KEY, Some("-".repeat(DROPPED_BYTES_MAX))),
    ];
    let mut pairs: BTreeMap<_, _> = required_entries
        .into_iter()
        .filter_map(|(key, value)| Some((key.to_owned(), value?)))
        .collect();
    let validate = |pairs| {
        Metadata::new(pairs)
            .map_err(|invalid| invalid.at("eureka.instance.instance-id or ip-address"))
    };
    validate(pairs.clone())?;

    let derived = URL_KEYS
        .into_iter()
        .zip(urls)
        .chain([(metrics_endpoint::KEY, Some(actuator_metrics(info)))])
        .filter_map(|(key, value)| Some((key, value?)));
    // Apply the client's entries last so that they can override the protocol and metrics endpoint.
    let from_client = info
        .metadata
        .iter()
        .map(|(key, value)| (key.as_str(), value.clone()))
        .filter(|(key, _)| {
            !key.starts_with(PREFIX) && ![GROUP_KEY, ZONE_KEY, WEIGHT_KEY].contains(key)
        });
    for (key, value) in derived.chain(from_client) {
        let mut extended_pairs = pairs.clone();
        extended_pairs.insert(key.to_owned(), value);
        if Metadata::new(extended_pairs.clone()).is_ok() {
            pairs = extended_pairs;
        } else if dropped.len() < DROPPED_BYTES_MAX {
            dropped.push(key);
        }
    }

    pairs.remove(DROPPED_KEY);
    if !dropped.is_empty() {
        let keys = dropped.join(",");
        let escaped = keys.escape_default().take(DROPPED_BYTES_MAX);
        pairs.insert(DROPPED_KEY.to_owned(), escaped.collect());
    }
    validate(pairs)
}

/// Strips `origin` from `url`. URLs with a different origin are returned unchanged.
fn without_origin<'a>(url: &'a str, origin: &str) -> &'a str {
    match url.strip_prefix(origin) {
        Some(path) if path.starts_with('/') => path,
        _ => url,
    }
}

/// Returns the instance's Spring Actuator metrics endpoint.
///
/// The path is derived from the health check URL, which includes the context path and Actuator's
/// base path.
fn actuator_metrics(info: &InstanceInfo) -> String {
    let health = info
        .health_check_url
        .as_ref()
        .and_then(|url| url.parse::<Uri>().ok());
    let base = health
        .as_ref()
        .and_then(|url| url.path().strip_suffix("/health"))
        .unwrap_or("/actuator");
    match info.metadata.get("management.port") {
        Some(port) => format!(":{port}{base}/prometheus"),
        None => format!("{base}/prometheus"),
    }
}
