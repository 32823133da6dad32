//! Builds xDS resources (pure).
//!
//! Equal content has equal bytes, and so the same version on every replica. A client that moves to
//! another replica gets no update. Comments name the clients that need a field.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use http::StatusCode;
use prost::Message;
use trimtab_proto::checksum;
use trimtab_proto::xds::discovery::v3::Any;
use trimtab_proto::xds::v1::config_source::ConfigSourceSpecifier;
use trimtab_proto::xds::v1::route_match::PathSpecifier;
use trimtab_proto::xds::v1::{
    Address, ApiListener, ApiVersion, AssignmentPolicy, CircuitBreakers, Cluster,
    ClusterLoadAssignment, ClusterWeight, CommonLbConfig, ConfigSource, DirectResponseAction,
    DiscoveryType, EdsClusterConfig, Endpoint, Filter, FilterChain, HeaderAppendAction,
    HeaderMatcher, HeaderValue, HeaderValueOption, HealthStatus, HttpConnectionManager,
    HttpProtocolOptions, LbEndpoint, Listener, Locality, LocalityLbEndpoints, Nothing,
    OutlierDetection, Percent, Rds, RetryPolicy, Route, RouteAction, RouteConfiguration,
    RouteMatch, SocketAddress, StringMatcher, Thresholds, UseDownstreamHttpConfig, VirtualHost,
    WeightedCluster,
};

use super::client_errors;
use super::names::{self, DOMAIN, EDGE_ROUTE, Type};
use super::upstream_tls::{self, CertificateSource};

const ROUTER: &str = "type.googleapis.com/envoy.extensions.filters.http.router.v3.Router";
const CONNECTION_MANAGER: &str = "type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager";
const PROTOCOL_OPTIONS: &str =
    "type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions";

/// Name of the listener for an Envoy at the edge.
pub const EDGE_LISTENER: &str = "trimtab-edge";

/// Connect timeout of Envoy.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of connections of an Envoy to one release. Otherwise a release that hangs could
/// use up all its files.
const CONNECTIONS_MAX: u32 = 4_096;

/// Envoy appends `1` to the value of this header of each request. A service can register the
/// address of the Envoy itself. Then a request would go round until the Envoy has no memory left.
const HOP_HEADER: &str = "x-trimtab-hop";

/// A request that has passed this number of Envoys gets the status 508 Loop Detected. Proxies
/// between them keep the header.
const HOPS_MAX: usize = 8;

/// Envoy retries only calls that the instance has not processed.
const RETRY_ON: &str = "connect-failure,refused-stream,reset-before-request";
const RETRIES: u32 = 2;

/// How long Envoy ejects an instance after 5 failed connections in a row. Grows up to the maximum.
const EJECTION_TIME: Duration = Duration::from_secs(1);
const EJECTION_TIME_MAX: Duration = Duration::from_secs(10);

/// In percent. Envoy moves calls to the next priority when the healthy part of a cluster, times
/// this factor, is below 100 %. With this value one healthy instance of 20,000 is enough. So the
/// share of a release does not depend on the health of its instances.
const OVERPROVISIONING_FACTOR: u32 = 100 * 20_000;

#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Resource {
    /// Hash of the content.
    pub version: u64,
    /// The content, shared by all clients.
    pub body: Any,
}

impl Resource {
    fn new(kind: Type, message: &impl Message) -> Resource {
        let value = message.encode_to_vec();
        Resource {
            version: checksum(&value),
            body: Any {
                type_url: kind.url().to_owned(),
                value: value.into(),
            },
        }
    }
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Member<'a> {
    /// IP address and port.
    pub address: SocketAddr,
    pub group: &'a str,
    /// The instance id, if the instance gets a locality of its own.
    pub id: Option<&'a str>,
    pub zone: &'a str,
    /// Relative weight within the group, from 1.
    pub capacity: u32,
}

/// The clusters of a service, for its virtual host.
#[derive(Clone, Copy, Debug)]
pub struct Host<'a> {
    pub service: &'a str,
    /// Clusters with weights above 0, whose sum is a `u32`.
    pub weights: &'a [(String, u32)],
}

/// The listener that a gRPC client requests for `xds:///NAME`.
pub fn listener(name: &str, route: &str) -> Resource {
    let manager = connection_manager(route, false);
    Resource::new(
        Type::Listener,
        &Listener {
            name: name.to_owned(),
            api_listener: Some(ApiListener {
                api_listener: Some(manager),
            }),
            ..Listener::default()
        },
    )
}

/// A listener of Envoy for all its services.
pub fn edge_listener(listen: SocketAddr) -> Resource {
    let filter = Filter {
        name: "http".to_owned(),
        typed_config: Some(connection_manager(EDGE_ROUTE, true)),
    };
    Resource::new(
        Type::Listener,
        &Listener {
            name: EDGE_LISTENER.to_owned(),
            address: Some(address(listen)),
            filter_chains: vec![FilterChain {
                filters: vec![filter],
            }],
            api_listener: None,
        },
    )
}

fn connection_manager(route: &str, is_edge: bool) -> prost_types::Any {
    let router = Filter {
        name: "router".to_owned(),
        typed_config: Some(prost_types::Any {
            type_url: ROUTER.to_owned(),
            value: Vec::new(),
        }),
    };
    let manager = HttpConnectionManager {
        stat_prefix: route.to_owned(),
        rds: Some(Rds {
            config_source: Some(same_stream()),
            route_config_name: route.to_owned(),
        }),
        http_filters: vec![router],
        use_remote_address: is_edge.then_some(true),
    };
    prost_types::Any {
        type_url: CONNECTION_MANAGER.to_owned(),
        value: manager.encode_to_vec(),
    }
}

fn same_stream() -> ConfigSource {
    ConfigSource {
        resource_api_version: ApiVersion::V3.into(),
        config_source_specifier: Some(ConfigSourceSpecifier::Ads(Nothing {})),
    }
}

/// The route of one service. gRPC clients do not forward requests, and some reject a route that
/// detects loops.
pub fn route(host: Host<'_>, is_envoy: bool) -> Resource {
    let route = RouteConfiguration {
        name: host.service.to_owned(),
        virtual_hosts: vec![virtual_host(host, vec!["*".to_owned()])],
        ..RouteConfiguration::default()
    };
    if is_envoy {
        Resource::new(Type::Route, &for_envoy(route))
    } else {
        Resource::new(Type::Route, &route)
    }
}

/// The route of an Envoy at the edge. With one service, it matches every host.
pub fn edge_route(hosts: &[Host<'_>], takes_all_requests: bool) -> Resource {
    // Envoy rejects duplicate domains, which the services `a` and `a.trimtab` would cause.
    let mut known = BTreeSet::new();
    let virtual_hosts = hosts.iter().map(|host| {
        let ends = ["", ":*", DOMAIN, ".trimtab:*"].into_iter();
        let domains = ends.map(|end| format!("{}{end}", host.service));
        let mut domains: Vec<String> = domains
            .filter(|domain| known.insert(domain.clone()))
            .collect();
        if takes_all_requests {
            domains.push("*".to_owned());
        }
        virtual_host(*host, domains)
    });
    let route = RouteConfiguration {
        name: EDGE_ROUTE.to_owned(),
        virtual_hosts: virtual_hosts.collect(),
        ..RouteConfiguration::default()
    };
    Resource::new(Type::Route, &for_envoy(route))
}

fn for_envoy(route: RouteConfiguration) -> RouteConfiguration {
    RouteConfiguration {
        response_headers_to_remove: vec![client_errors::HEADER.to_owned()],
        ..with_loop_detection(route)
    }
}

fn with_loop_detection(mut route: RouteConfiguration) -> RouteConfiguration {
    let header = Some(HeaderValue {
        key: HOP_HEADER.to_owned(),
        value: format!("%REQ({HOP_HEADER})%1"),
    });
    route.request_headers_to_add = vec![HeaderValueOption {
        header,
        append_action: HeaderAppendAction::OverwriteIfExistsOrAdd.into(),
    }];
    let has_looped = HeaderMatcher {
        name: HOP_HEADER.to_owned(),
        string_match: Some(StringMatcher {
            contains: "1".repeat(HOPS_MAX),
            ..StringMatcher::default()
        }),
    };
    let refusal = Route {
        r#match: Some(RouteMatch {
            path_specifier: Some(PathSpecifier::Prefix(String::new())),
            headers: vec![has_looped],
        }),
        route: None,
        direct_response: Some(DirectResponseAction {
            status: StatusCode::LOOP_DETECTED.as_u16().into(),
        }),
    };
    for host in &mut route.virtual_hosts {
        host.routes.insert(0, refusal.clone());
    }
    route
}

fn virtual_host(host: Host<'_>, domains: Vec<String>) -> VirtualHost {
    let clusters = host.weights.iter().map(|(name, weight)| ClusterWeight {
        name: name.clone(),
        weight: Some(*weight),
    });
    let action = RouteAction {
        weighted_clusters: Some(WeightedCluster {
            clusters: clusters.collect(),
            // Without it, grpc-go before 1.55 rejects the route, and grpc-js-xds 1.14.0 sends all
            // calls to the first cluster.
            total_weight: Some(host.weights.iter().map(|(_, weight)| weight).sum()),
        }),
        // Disables Envoy's timeout of 15 seconds.
        timeout: Some(prost_types::Duration::default()),
        retry_policy: Some(RetryPolicy {
            retry_on: RETRY_ON.to_owned(),
            num_retries: Some(RETRIES),
        }),
    };
    VirtualHost {
        name: host.service.to_owned(),
        domains,
        routes: vec![Route {
            r#match: Some(RouteMatch {
                path_specifier: Some(PathSpecifier::Prefix(String::new())),
                headers: Vec::new(),
            }),
            route: Some(action),
            direct_response: None,
        }],
    }
}

/// The cluster with this name. It depends on nothing else of the service, so groups that are gone
/// can still be served. `certificates`: where this client finds its certificate.
pub fn cluster(
    name: &str,
    certificates: Option<&CertificateSource>,
    reports_client_errors: bool,
) -> Resource {
    let identity = names::tls_identity(name);
    let tls = identity.as_deref().zip(certificates);
    let (http_filters, lrs_report_endpoint_metrics) = if reports_client_errors {
        (
            client_errors::filters(),
            vec![client_errors::METRIC.to_owned()],
        )
    } else {
        (Vec::new(), Vec::new())
    };
    // Envoy uses the protocol of the incoming call, HTTP/1.1 or HTTP/2. gRPC clients ignore it.
    let protocols = HttpProtocolOptions {
        use_downstream_protocol_config: Some(UseDownstreamHttpConfig {
            http_protocol_options: Some(Nothing {}),
            http2_protocol_options: Some(Nothing {}),
        }),
        http_filters,
    };
    let protocols = prost_types::Any {
        type_url: PROTOCOL_OPTIONS.to_owned(),
        value: protocols.encode_to_vec(),
    };
    let options = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions".to_owned();
    // Without this, clients fail calls above 1,024 in flight.
    let thresholds = Thresholds {
        max_connections: Some(CONNECTIONS_MAX),
        max_pending_requests: Some(u32::MAX),
        max_requests: Some(u32::MAX),
    };
    Resource::new(
        Type::Cluster,
        &Cluster {
            name: name.to_owned(),
            r#type: DiscoveryType::Eds.into(),
            eds_cluster_config: Some(EdsClusterConfig {
                eds_config: Some(same_stream()),
            }),
            connect_timeout: prost_types::Duration::try_from(CONNECT_TIMEOUT).ok(),
            circuit_breakers: Some(CircuitBreakers {
                thresholds: vec![thresholds],
            }),
            outlier_detection: Some(outlier_detection()),
            transport_socket: tls
                .map(|(identity, source)| upstream_tls::transport_socket(identity, source)),
            // Envoy calls ejected instances only when all are ejected. With 0 it would fail those
            // calls.
            common_lb_config: Some(CommonLbConfig {
                healthy_panic_threshold: Some(Percent { value: 1.0 }),
            }),
            typed_extension_protocol_options: BTreeMap::from([(options, protocols)]),
            // Enables load reports of gRPC clients.
            lrs_server: Some(ConfigSource {
                resource_api_version: ApiVersion::V3.into(),
                config_source_specifier: Some(ConfigSourceSpecifier::Self_(Nothing {})),
            }),
            lrs_report_endpoint_metrics,
        },
    )
}

/// Lets Envoy detect that all instances of a group are gone. Only failed connections count, not
/// errors returned by an instance. gRPC clients do not enforce it.
fn outlier_detection() -> OutlierDetection {
    OutlierDetection {
        interval: prost_types::Duration::try_from(EJECTION_TIME).ok(),
        base_ejection_time: prost_types::Duration::try_from(EJECTION_TIME).ok(),
        max_ejection_time: prost_types::Duration::try_from(EJECTION_TIME_MAX).ok(),
        max_ejection_percent: Some(100),
        split_external_local_origin_errors: true,
        enforcing_consecutive_5xx: Some(0),
        enforcing_success_rate: Some(0),
        enforcing_local_origin_success_rate: Some(0),
    }
}

/// The endpoints of a group, and of the groups that take its calls while the client cannot connect
/// to any of them. `tiers` has the group's own endpoints first. An address is used in the first
/// tier that has it.
///
/// Envoy uses the weight of each endpoint, gRPC clients that of each locality. So endpoints of
/// equal capacity form a locality, unless they have an id.
pub fn endpoints(cluster: &str, tiers: &[Vec<Member<'_>>]) -> Resource {
    // gRPC rejects duplicate addresses and gaps between priorities.
    let mut known = BTreeSet::new();
    let mut endpoints = Vec::new();
    let mut priority = 0;
    for tier in tiers {
        let mut localities: BTreeMap<LocalityKey<'_>, Vec<SocketAddr>> = BTreeMap::new();
        for member in tier.iter().filter(|member| known.insert(member.address)) {
            let locality =
                localities.entry((member.group, member.zone, member.capacity, member.id));
            locality.or_default().push(member.address);
        }
        if !localities.is_empty() {
            let localities = localities.into_iter();
            endpoints.extend(localities.map(|(key, addresses)| locality(key, priority, addresses)));
            priority += 1;
        }
    }
    Resource::new(
        Type::Endpoints,
        &ClusterLoadAssignment {
            cluster_name: cluster.to_owned(),
            endpoints,
            policy: Some(AssignmentPolicy {
                overprovisioning_factor: Some(OVERPROVISIONING_FACTOR),
            }),
        },
    )
}

/// Group, zone, capacity and instance id.
type LocalityKey<'a> = (&'a str, &'a str, u32, Option<&'a str>);

fn locality(
    (group, zone, capacity, id): LocalityKey<'_>,
    priority: u32,
    addresses: Vec<SocketAddr>,
) -> LocalityLbEndpoints {
    let count = u32::try_from(addresses.len()).unwrap_or(u32::MAX);
    let endpoints = addresses.into_iter().map(|at| LbEndpoint {
        endpoint: Some(Endpoint {
            address: Some(address(at)),
        }),
        health_status: HealthStatus::Healthy.into(),
        load_balancing_weight: Some(capacity),
    });
    LocalityLbEndpoints {
        locality: Some(Locality {
            // Load reports have the locality, which names the group and the instance that answered.
            region: group.to_owned(),
            zone: zone.to_owned(),
            sub_zone: id.map_or_else(|| format!("capacity-{capacity}"), names::sub_zone),
        }),
        lb_endpoints: endpoints.collect(),
        load_balancing_weight: Some(capacity.saturating_mul(count)),
        priority,
    }
}

fn address(at: SocketAddr) -> Address {
    Address {
        socket_address: Some(SocketAddress {
            address: at.ip().to_string(),
            port_value: at.port().into(),
        }),
    }
}
