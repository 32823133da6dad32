//! Parses the name of a DNS query (pure).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use hickory_server::proto::rr::Name;
use trimtab_registry::name::{GroupName, ServiceName};

/// The zone, without the final dot.
pub const ZONE: &str = "trimtab";

/// Protocol label of SRV names: `_http._tcp.catalog.trimtab.` means `catalog.trimtab.` (RFC 2782).
const TCP: &str = "_tcp";

/// gRPC clients ask for this name to find an old load-balancer protocol, which is not served.
const GRPCLB: &str = "_grpclb";

/// A parsed name.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Query {
    /// The zone apex.
    Zone,
    /// The name of an IP address, as used in SRV records.
    Address(IpAddr),
    /// A service or a group.
    Service(ServiceQuery),
    /// A name that cannot exist in this zone.
    NotFound,
    /// A name in another zone.
    OtherZone,
}

/// A name of a service or group.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ServiceQuery {
    labels: Vec<String>,
    /// The name has a protocol label. Only SRV records have such names.
    pub has_protocol: bool,
}

impl Query {
    /// Parses a name. Case is ignored.
    pub fn from_name(name: &Name) -> Query {
        let mut labels = Vec::with_capacity(usize::from(name.num_labels()));
        for label in name.iter() {
            match label_text(label) {
                Some(text) => labels.push(text),
                // An empty label marks a name that cannot exist in the zone.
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
            // Resolvers with query minimization ask for this name first (RFC 9156).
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
    /// The service, and the group if the name is `GROUP.SERVICE`. `None`: no service can have this
    /// name.
    pub fn parse(&self) -> Option<(ServiceName, Option<GroupName>)> {
        let (service, group) = self.labels.split_last()?;
        let service = ServiceName::parse(service).ok()?;
        match group {
            [] => Some((service, None)),
            group => Some((service, Some(GroupName::parse(&group.join(".")).ok()?))),
        }
    }
}

/// The label for an IP address in SRV records: `ip-10-0-0-7` or `ip6-fd00-0-0-0-0-0-0-7`.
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

/// The label in lower case. `None` if it has characters that no name can have.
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
        // One label with a dot in it.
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
