//! Parses DNS query names.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use hickory_server::proto::rr::Name;
use trimtab_registry::name::{GroupName, ServiceName};

/// The zone name, without the trailing dot.
pub const ZONE: &str = "trimtab";

/// The protocol label in SRV names (RFC 2782). `_http._tcp.catalog.trimtab.` refers to the same
/// service as `catalog.trimtab.`.
const TCP: &str = "_tcp";

/// The label that gRPC clients query to discover the legacy grpclb protocol, which isn't supported.
const GRPCLB: &str = "_grpclb";

/// A parsed query name.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Query {
    /// The zone apex.
    Zone,
    /// A synthetic hostname that encodes an IP address, used as an SRV target.
    Address(IpAddr),
    /// A service or a group.
    Service(ServiceQuery),
    /// A name that cannot exist in this zone.
    NotFound,
    /// A name in another zone.
    OtherZone,
}

/// A query for a service or one of its groups.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ServiceQuery {
    labels: Vec<String>,
    /// Whether the name includes a `_tcp` label. Such names only have SRV records.
    pub has_protocol: bool,
}

impl Query {
    /// Parses a query name, ignoring case.
    pub fn from_name(name: &Name) -> Query {
        let mut labels = Vec::with_capacity(usize::from(name.num_labels()));
        for label in name.iter() {
            match label_text(label) {
                Some(text) => labels.push(text),
                // Mark an invalid label with an empty string and reject it below, after the zone
                // check. A name outside our zone must yield `OtherZone` even if it's invalid.
                None => labels.push(String::new()),
            }
        }

        if labels.pop().as_deref() != Some(ZONE) {
            return Query::OtherZone;
        }
        if labels.iter().any(String::is_empty) {
            return Query::NotFound;
        }

        if let [label] = labels.as_slice()
            && let Some(address) = parse_address(label)
        {
            return Query::Address(address);
        }

        match labels.as_slice() {
            [] => Query::Zone,
            [service, ..] if service == GRPCLB => Query::NotFound,
            [service, protocol, _, ..] if service.starts_with('_') && protocol == TCP => {
                Query::Service(ServiceQuery {
                    labels: labels.split_off(2),
                    has_protocol: true,
                })
            }
            // Resolvers that use QNAME minimization (RFC 9156) query `_tcp.SERVICE` before the full
            // SRV name.
            [protocol, _, ..] if protocol == TCP => Query::Service(ServiceQuery {
                labels: labels.split_off(1),
                has_protocol: true,
            }),
            _ => Query::Service(ServiceQuery {
                labels,
                has_protocol: false,
            }),
        }
    }
}

impl ServiceQuery {
    /// Parses the name as `SERVICE` or `GROUP.SERVICE`, returning `None` if either part is invalid.
    pub fn parse(&self) -> Option<(ServiceName, Option<GroupName>)> {
        let (service, group) = self.labels.split_last()?;
        let service = ServiceName::parse(service).ok()?;
        match group {
            [] => Some((service, None)),
            group => Some((service, Some(GroupName::parse(&group.join(".")).ok()?))),
        }
    }
}

/// Encodes an IP address as a DNS label, such as `ip-10-0-0-7` or `ip6-fd00-0-0-0-0-0-0-7`.
pub fn address_label(address: IpAddr) -> String {
    match address {
        IpAddr::V4(ip) => {
            let [a, b, c, d] = ip.octets();
            format!("ip-{a}-{b}-{c}-{d}")
        }
        IpAddr::V6(ip) => {
            let parts = ip.segments().map(|part| format!("{part:x}"));
            format!("ip6-{}", parts.join("-"))
        }
    }
}

fn parse_address(label: &str) -> Option<IpAddr> {
    if let Some(v4) = label.strip_prefix("ip-") {
        let address: Ipv4Addr = v4.replace('-', ".").parse().ok()?;
        return Some(address.into());
    }
    let v6 = label.strip_prefix("ip6-")?;
    let address: Ipv6Addr = v6.replace('-', ":").parse().ok()?;
    // Accept only the canonical form.
    (address_label(address.into()) == label).then_some(address.into())
}

/// Returns the label in lowercase, or `None` if it contains invalid characters.
fn label_text(label: &[u8]) -> Option<String> {
    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_".contains(byte);
    if !label.iter().all(is_allowed) {
        return None;
    }
    String::from_utf8(label.to_ascii_lowercase()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(name: &str) -> Query {
        Query::from_name(&Name::from_ascii(name).expect("a name"))
    }

    fn parse(name: &str) -> String {
        match query(name) {
            Query::Service(lookup) => match lookup.parse() {
                Some((service, Some(group))) => format!("{group} of {service}"),
                Some((service, None)) => service.to_string(),
                None => "nothing".to_owned(),
            },
            other => format!("{other:?}"),
        }
    }

    #[test]
    fn last_label_is_the_service() {
        assert_eq!(parse("catalog.trimtab."), "catalog");
        assert_eq!(parse("V1.2.Shop_eu.trimtab."), "v1.2 of shop_eu");
    }

    #[test]
    fn srv_name_may_have_protocol_labels() {
        assert_eq!(parse("_http._tcp.catalog.trimtab."), "catalog");
        assert_eq!(parse("_tcp.catalog.trimtab."), "catalog");
        assert_eq!(query("_grpclb._tcp.catalog.trimtab."), Query::NotFound);
        assert_eq!(parse("_http._udp.catalog.trimtab."), "nothing");
    }

    #[test]
    fn other_zones_and_invalid_names_are_distinguished() {
        assert_eq!(query("trimtab."), Query::Zone);
        assert_eq!(query("TRIMTAB."), Query::Zone);
        for elsewhere in [".", "catalog.", "catalog.trimtab.example."] {
            assert_eq!(query(elsewhere), Query::OtherZone);
        }
        // The escaped dot makes `v1.2` a single label.
        assert_eq!(query("v1\\.2.catalog.trimtab."), Query::NotFound);
        assert_eq!(query("*.trimtab."), Query::NotFound);
        assert_eq!(parse("catalog-.trimtab."), "nothing");
    }

    #[test]
    fn ip_address_has_a_host_name() {
        for address in ["127.0.0.1", "10.20.30.255", "::1", "fd00::12ab:7", "::"] {
            let address: IpAddr = address.parse().expect("an address");
            let name = format!("{}.trimtab.", address_label(address));
            assert_eq!(query(&name), Query::Address(address), "{name}");
        }
        for service in ["ip-10-0-0.trimtab.", "ip-10-0-0-256.trimtab."] {
            assert!(matches!(query(service), Query::Service(_)), "{service}");
        }
        assert_eq!(parse("ip6--1.trimtab."), "ip6--1");
    }
}
