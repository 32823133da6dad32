//! Names of xDS resources (pure).

use trimtab_registry::name::{GroupName, InstanceId, ServiceName, TlsIdentity};

/// Route name for an Envoy that serves several services on one listener. It is not a valid service
/// name.
pub const EDGE_ROUTE: &str = "trimtab:edge";

/// Domain suffix of service names in URLs, as in the client crate.
pub const DOMAIN: &str = ".trimtab";

/// Start of the sub-zone of a locality that has one instance.
const INSTANCE_PREFIX: &str = "instance-";

#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum Type {
    /// CDS: the instances of a group that have the same TLS identity, or none.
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
    pub fn of(url: &str) -> Option<Type> {
        Type::ALL.into_iter().find(|kind| kind.url() == url)
    }

    /// Whether each response has the full state: resources missing in it are deleted.
    pub fn is_full_state(self) -> bool {
        matches!(self, Type::Cluster | Type::Listener)
    }
}

/// The cluster of the instances of a group with this TLS identity. `None`: of those without TLS.
pub fn cluster(service: &ServiceName, group: &GroupName, identity: Option<&TlsIdentity>) -> String {
    match identity {
        // gRPC for Go takes a name with "://" for a URL, and requests only the end of its path.
        Some(identity) => {
            let identity = identity.as_str().replace('%', "%25");
            format!("{service}/{group}/{}", identity.replace("://", ":%2F%2F"))
        }
        None => format!("{service}/{group}"),
    }
}

/// The group with this cluster name. `None` for other names.
pub fn group(cluster: &str) -> Option<(ServiceName, GroupName)> {
    let mut parts = cluster.splitn(3, '/');
    Some((
        ServiceName::parse(parts.next()?).ok()?,
        GroupName::parse(parts.next()?).ok()?,
    ))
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
pub fn named_by(kind: Type, name: &str) -> Option<ServiceName> {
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
            assert_eq!(cluster(&service, &name, parsed.as_ref()), text);
            assert_eq!(tls_identity(text).as_deref(), identity);
        }
        assert_eq!(group("catalog"), None);
        assert_eq!(group("catalog/"), None);
    }

    #[test]
    fn type_urls_are_parsed() {
        for kind in Type::ALL {
            assert_eq!(Type::of(kind.url()), Some(kind));
        }
        assert_eq!(
            Type::of("type.googleapis.com/envoy.config.core.v3.Node"),
            None
        );
    }
}
