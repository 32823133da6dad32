//! Formats and parses xDS resource names.

use trimtab_registry::instance::Protocol;
use trimtab_registry::name::{GroupName, InstanceId, ServiceName, TlsIdentity};

/// The route name for an Envoy that serves multiple services on one listener. It can't collide with
/// a service name.
pub const EDGE_ROUTE: &str = "trimtab:edge";

/// The domain suffix for service names in URLs. Matches the client crate.
pub const DOMAIN: &str = ".trimtab";

/// Maximum number of services that one stream may subscribe to.
pub const SERVICES_MAX: usize = 1_024;

/// Sub-zone prefix for single-instance localities.
const INSTANCE_PREFIX: &str = "instance-";

/// Appears in the names of clusters whose traffic is routed by a rule or hostname instead of by
/// weight.
const BY_NAME: &str = "by-name";

/// How a client connects to an instance. All endpoints in a cluster share the same transport.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub struct Transport<'a> {
    /// The TLS identity to verify, or `None` for plaintext.
    pub identity: Option<&'a TlsIdentity>,
    /// The HTTP version to use, or `None` to match the downstream request.
    pub protocol: Option<Protocol>,
}

/// How a request's group was selected.
///
/// Each variant has its own clusters. Load reports are broken down by cluster, so this lets the
/// replica tell the two kinds of traffic apart.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum RoutedBy {
    Weight,
    /// A rule or the request's hostname selected the group. These requests never fail over to
    /// another group.
    Name,
}

#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum Type {
    /// CDS: a group's instances that share a [`Transport`].
    Cluster,
    /// EDS: a cluster's addresses.
    Endpoints,
    /// LDS: the entry point that refers a client to a route.
    Listener,
    /// RDS: a service's weights and rules.
    Route,
}

impl Type {
    /// All types in the order that updates are sent, with clusters ahead of the routes that use
    /// them.
    pub const ALL: [Type; 4] = [Type::Cluster, Type::Endpoints, Type::Listener, Type::Route];

    pub fn url(self) -> &'static str {
        match self {
            Type::Cluster => "type.googleapis.com/envoy.config.cluster.v3.Cluster",
            Type::Endpoints => "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment",
            Type::Listener => "type.googleapis.com/envoy.config.listener.v3.Listener",
            Type::Route => "type.googleapis.com/envoy.config.route.v3.RouteConfiguration",
        }
    }

    /// Parses a type URL, returning `None` for unsupported types.
    pub fn from_url(url: &str) -> Option<Type> {
        Type::ALL.into_iter().find(|kind| kind.url() == url)
    }

    /// Returns whether every response of this type must list all resources. For such types, clients
    /// delete any resource that a response omits.
    pub fn is_full_state(self) -> bool {
        matches!(self, Type::Cluster | Type::Listener)
    }
}

/// Formats a cluster name as `SERVICE/GROUP[+by-name][+PROTOCOL][/IDENTITY]`.
pub fn cluster(
    service: &ServiceName,
    group: &GroupName,
    transport: Transport<'_>,
    routed_by: RoutedBy,
) -> String {
    let mut name = format!("{service}/{group}");
    let by_name = (routed_by == RoutedBy::Name).then_some(BY_NAME);
    let protocol = transport.protocol.map(Protocol::as_str);
    for marker in by_name.into_iter().chain(protocol) {
        name.extend(["+", marker]);
    }

    if let Some(identity) = transport.identity {
        // Escape `://`, or grpc-go would parse the name as a URL and request only the end of its
        // path.
        let identity = identity.as_str().replace('%', "%25");
        name.extend(["/", &identity.replace("://", ":%2F%2F")]);
    }

    name
}

/// Extracts the service and group from a cluster name, or returns `None` if it's malformed.
pub fn group(cluster: &str) -> Option<(ServiceName, GroupName)> {
    let (service, rest) = cluster.split_once('/')?;
    Some((
        ServiceName::parse(service).ok()?,
        GroupName::parse(rest.split(['+', '/']).next()?).ok()?,
    ))
}

/// Returns whether a cluster carries traffic routed by weight or by name.
pub fn routed_by(cluster: &str) -> RoutedBy {
    if markers(cluster).any(|marker| marker == BY_NAME) {
        RoutedBy::Name
    } else {
        RoutedBy::Weight
    }
}

/// Extracts the protocol from a cluster name.
pub fn protocol(cluster: &str) -> Option<Protocol> {
    markers(cluster).find_map(Protocol::parse)
}

fn markers(cluster: &str) -> impl Iterator<Item = &str> {
    let group = cluster.split('/').nth(1).unwrap_or_default();
    group.split('+').skip(1)
}

/// Returns the sub-zone for a locality that contains only `instance`.
pub fn sub_zone(instance: &str) -> String {
    format!("{INSTANCE_PREFIX}{instance}")
}

/// Extracts the instance ID from a sub-zone, or returns `None` if it isn't a single-instance
/// locality.
pub fn instance(sub_zone: &str) -> Option<InstanceId> {
    InstanceId::parse(sub_zone.strip_prefix(INSTANCE_PREFIX)?).ok()
}

/// Returns the service that a resource belongs to.
pub fn resource_service(kind: Type, name: &str) -> Option<ServiceName> {
    match kind {
        Type::Cluster | Type::Endpoints => Some(group(name)?.0),
        Type::Listener | Type::Route => service(name),
    }
}

/// Extracts the TLS identity from a cluster name.
pub fn tls_identity(cluster: &str) -> Option<String> {
    let identity = cluster.splitn(3, '/').nth(2)?;
    Some(identity.replace("%2F", "/").replace("%25", "%"))
}

/// Extracts the service name from a target, ignoring case.
///
/// Accepts the forms `catalog`, `catalog:8080`, `catalog.trimtab` and `catalog.trimtab:8080`.
pub fn service(target: &str) -> Option<ServiceName> {
    let target = &target.to_ascii_lowercase();
    let host = match target.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() => host,
        Some(_) => return None,
        None => target,
    };
    ServiceName::parse(host.strip_suffix(DOMAIN).unwrap_or(host)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn xds_target_may_have_port_and_domain() {
        for target in [
            "catalog",
            "catalog:80",
            "Catalog.Trimtab",
            "catalog.trimtab",
            "catalog.trimtab:8080",
        ] {
            let found = service(target).map(|name| name.to_string());
            assert_eq!(found.as_deref(), Some("catalog"), "{target}");
        }
        for target in ["", "catalog:http", "catalog/v1", EDGE_ROUTE, "a b"] {
            assert_eq!(service(target), None, "{target}");
        }
    }

    #[test]
    fn cluster_name_contains_service_group_and_tls_identity() {
        for (identity, text) in [
            (None, "catalog/v1.2"),
            (
                Some("spiffe://corp/catalog"),
                "catalog/v1.2/spiffe:%2F%2Fcorp/catalog",
            ),
            (
                Some("spiffe://corp/a%2Fb"),
                "catalog/v1.2/spiffe:%2F%2Fcorp/a%252Fb",
            ),
        ] {
            let (service, name) = group(text).expect("a group");
            let parsed =
                identity.map(|identity| TlsIdentity::parse(identity).expect("an identity"));
            let transport = Transport {
                identity: parsed.as_ref(),
                protocol: None,
            };
            assert_eq!(cluster(&service, &name, transport, RoutedBy::Weight), text);
            assert_eq!((routed_by(text), protocol(text)), (RoutedBy::Weight, None));

            let transport = Transport {
                protocol: Some(Protocol::Http1),
                ..transport
            };
            let marked = cluster(&service, &name, transport, RoutedBy::Name);
            assert_eq!(group(&marked), Some((service, name)));
            assert_eq!(routed_by(&marked), RoutedBy::Name);
            assert_eq!(protocol(&marked), transport.protocol);
            assert_eq!(tls_identity(&marked).as_deref(), identity);
            assert_eq!(tls_identity(text).as_deref(), identity);
        }
        assert_eq!(group("catalog"), None);
        assert_eq!(group("catalog/"), None);
    }

    #[test]
    fn type_urls_are_parsed() {
        for kind in Type::ALL {
            assert_eq!(Type::from_url(kind.url()), Some(kind));
        }
        assert_eq!(
            Type::from_url("type.googleapis.com/envoy.config.core.v3.Node"),
            None
        );
    }
}
