//! Names of xDS resources (pure).

use trimtab_registry::instance::Protocol;
use trimtab_registry::name::{GroupName, InstanceId, ServiceName, TlsIdentity};

/// Route name for an Envoy that serves several services on one listener. It is not a valid service
/// name.
pub const EDGE_ROUTE: &str = "trimtab:edge";

/// Domain suffix of service names in URLs, as in the client crate.
pub const DOMAIN: &str = ".trimtab";

pub const SERVICES_MAX: usize = 1_024;

/// Start of the sub-zone of a locality that has one instance.
const INSTANCE_PREFIX: &str = "instance-";

/// Marks a cluster for calls that do not follow the weights.
const BY_NAME: &str = "by-name";

/// How a client connects to an instance. All endpoints of a cluster have the same.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub struct Transport<'a> {
    /// `None`: without TLS.
    pub identity: Option<&'a TlsIdentity>,
    /// `None`: the version of each request.
    pub protocol: Option<Protocol>,
}

/// How the calls of a cluster have chosen their group. Load reports name the cluster, so each has
/// its own clusters.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum RoutedBy {
    Weight,
    /// A rule or the host of the request names the group. No other group takes these calls.
    Name,
}

#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum Type {
    /// CDS: the instances of a group that have the same [`Transport`].
    Cluster,
    /// EDS: the addresses of a cluster.
    Endpoints,
    /// LDS.
    Listener,
    /// RDS: the weights of a service.
    Route,
}

impl Type {
    /// The order in which updates are sent: clusters before the routes that use them.
    pub const ALL: [Type; 4] = [Type::Cluster, Type::Endpoints, Type::Listener, Type::Route];

    pub fn url(self) -> &'static str {
        match self {
            Type::Cluster => "type.googleapis.com/envoy.config.cluster.v3.Cluster",
            Type::Endpoints => "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment",
            Type::Listener => "type.googleapis.com/envoy.config.listener.v3.Listener",
            Type::Route => "type.googleapis.com/envoy.config.route.v3.RouteConfiguration",
        }
    }

    /// The type with this URL, if it is supported.
    pub fn from_url(url: &str) -> Option<Type> {
        Type::ALL.into_iter().find(|kind| kind.url() == url)
    }

    /// Whether each response has the full state: resources missing in it are deleted.
    pub fn is_full_state(self) -> bool {
        matches!(self, Type::Cluster | Type::Listener)
    }
}

/// The cluster of the instances of a group with this transport:
/// `SERVICE/GROUP[+by-name][+PROTOCOL][/IDENTITY]`.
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
        // gRPC for Go takes a name with "://" for a URL, and requests only the end of its path.
        let identity = identity.as_str().replace('%', "%25");
        name.extend(["/", &identity.replace("://", ":%2F%2F")]);
    }

    name
}

/// The group with this cluster name. `None` for other names.
pub fn group(cluster: &str) -> Option<(ServiceName, GroupName)> {
    let (service, rest) = cluster.split_once('/')?;
    Some((
        ServiceName::parse(service).ok()?,
        GroupName::parse(rest.split(['+', '/']).next()?).ok()?,
    ))
}

/// How the calls of a cluster have chosen their group.
pub fn routed_by(cluster: &str) -> RoutedBy {
    if markers(cluster).any(|marker| marker == BY_NAME) {
        RoutedBy::Name
    } else {
        RoutedBy::Weight
    }
}

/// The protocol in a cluster name.
pub fn protocol(cluster: &str) -> Option<Protocol> {
    markers(cluster).find_map(Protocol::parse)
}

fn markers(cluster: &str) -> impl Iterator<Item = &str> {
    let group = cluster.split('/').nth(1).unwrap_or_default();
    group.split('+').skip(1)
}

/// The sub-zone of the locality that has only this instance.
pub fn sub_zone(instance: &str) -> String {
    format!("{INSTANCE_PREFIX}{instance}")
}

/// The instance with this sub-zone. `None` if the locality may have several.
pub fn instance(sub_zone: &str) -> Option<InstanceId> {
    InstanceId::parse(sub_zone.strip_prefix(INSTANCE_PREFIX)?).ok()
}

/// The service that the name of a resource of this type is about.
pub fn resource_service(kind: Type, name: &str) -> Option<ServiceName> {
    match kind {
        Type::Cluster | Type::Endpoints => Some(group(name)?.0),
        Type::Listener | Type::Route => service(name),
    }
}

/// The TLS identity in a cluster name.
pub fn tls_identity(cluster: &str) -> Option<String> {
    let identity = cluster.splitn(3, '/').nth(2)?;
    Some(identity.replace("%2F", "/").replace("%25", "%"))
}

/// The service that a target names: `catalog`, `catalog:8080`, `catalog.trimtab` or
/// `catalog.trimtab:8080`. Case is ignored.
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
