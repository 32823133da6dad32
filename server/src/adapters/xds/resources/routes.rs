//! Builds routes (RDS).

mod details;
mod gateway;

use std::collections::BTreeSet;

use http::StatusCode;
use trimtab_proto::xds::v1::header_matcher::HeaderMatchSpecifier;
use trimtab_proto::xds::v1::{
    ClusterWeight, DataSource, DirectResponseAction, HeaderAppendAction, HeaderValue,
    HeaderValueOption, Route, RouteAction, RouteConfiguration, RouteMatch, StringMatcher,
    VirtualHost, WeightedCluster,
};

use super::{Resource, attempts, matchers, sticky};
use crate::adapters::xds::edge_config::EdgeConfig;
use crate::adapters::xds::names::{DOMAIN, EDGE_ROUTE, Type};
use crate::adapters::xds::routing::{Routing, Split};
use crate::convert;

/// The hop count header, to which each Envoy appends a `1`.
///
/// This detects routing loops. If a service registered Envoy's own address, requests would
/// otherwise loop until Envoy ran out of memory.
const HOP_HEADER: &str = "x-trimtab-hop";

/// Number of Envoy hops after which a request fails with 508 Loop Detected. Other proxies along the
/// way preserve the count.
const HOPS_MAX: usize = 8;

/// The inputs for building a service's virtual hosts.
#[derive(Clone, Copy, Debug)]
pub struct Host<'a> {
    pub service: &'a str,
    pub routing: &'a Routing,
}

/// Builds the route for a single service.
///
/// `edge` is `None` for gRPC clients, whose routes omit loop detection. gRPC clients don't proxy
/// requests, and some would reject a route that included the loop check.
pub fn route(host: Host<'_>, edge: Option<&EdgeConfig>) -> Resource {
    let route = match edge {
        Some(edge) => envoy_route_config(host.service, single_service_hosts(host, edge), edge),
        None => RouteConfiguration {
            name: host.service.to_owned(),
            virtual_hosts: vec![VirtualHost {
                domains: vec!["*".to_owned()],
                ..service_host(host)
            }],
            ..RouteConfiguration::default()
        },
    };
    Resource::new(Type::Route, &route)
}

/// Builds the combined route for all of an edge Envoy's services.
pub fn edge_route(hosts: &[Host<'_>], edge: &EdgeConfig) -> Resource {
    let virtual_hosts = match hosts {
        _ if edge.is_gateway => gateway::virtual_hosts(hosts.first().copied(), edge),
        [host] if edge.services.len() == 1 => single_service_hosts(*host, edge),
        _ => {
            let services = hosts.iter().map(|host| public_host(*host, edge));
            let groups = hosts.iter().flat_map(|host| group_hosts(*host, edge));
            services.chain(groups).collect()
        }
    };
    Resource::new(
        Type::Route,
        &envoy_route_config(EDGE_ROUTE, virtual_hosts, edge),
    )
}

/// Builds the virtual hosts for an Envoy that proxies a single service.
///
/// The service accepts any hostname, except that unknown group and service names get a 404. This
/// prevents a test aimed at one release from silently passing against another.
fn single_service_hosts(host: Host<'_>, edge: &EdgeConfig) -> Vec<VirtualHost> {
    let mut service = public_host(host, edge);
    service.domains.push("*".to_owned());
    // `host.service` may have the form `GROUP.SERVICE`, so take the last label.
    let name = host.service.rsplit('.').next().unwrap_or(host.service);

    let reason = if edge.has_group_names {
        "host does not match any group or service on this listener\n"
    } else {
        "routing by group name is disabled; see the --group-names and --host flags of trimtab \
         xds bootstrap\n"
    };
    let unknown = VirtualHost {
        name: "trimtab:unknown".to_owned(),
        domains: [format!("*.{name}"), format!("*{DOMAIN}")]
            .into_iter()
            .flat_map(|domain| [format!("{domain}."), domain])
            .collect(),
        routes: vec![direct_response(
            matchers::any_request(),
            StatusCode::NOT_FOUND,
            reason,
        )],
        ..VirtualHost::default()
    };

    let others = group_hosts(host, edge).chain([unknown]);
    [service].into_iter().chain(others).collect()
}

fn service_host(host: Host<'_>) -> VirtualHost {
    let routing = host.routing;
    let mut routes = Vec::new();
    for (rule, split) in &routing.rules {
        routes.push(forwarding_route(matchers::condition(rule), split));
    }

    // grpc-java treats the end of a range as inclusive, so a bucket on a boundary matches two
    // ranges. The bucket belongs to the higher range, so list the ranges in descending order.
    for (range, split) in routing.buckets.iter().rev() {
        routes.push(forwarding_route(matchers::buckets(range), split));
    }

    // Announced clusters are only listed so that the client subscribes to them. They receive no
    // traffic, because the weighted route comes first and matches every request.
    for split in [&routing.weights, &routing.announced] {
        if !split.is_empty() {
            routes.push(forwarding_route(matchers::any_request(), split));
        }
    }

    virtual_host(host.service, routes)
}

fn public_host(host: Host<'_>, edge: &EdgeConfig) -> VirtualHost {
    let mut service = apply_edge_settings(service_host(host), host, edge);
    let names = edge
        .hosts
        .iter()
        .filter(|(_, service)| service.as_str() == host.service);
    service.domains.extend(names.map(|(name, _)| name.clone()));
    service
}

/// Applies an Envoy's response timeout and request statistics settings to a virtual host.
fn apply_edge_settings(
    mut virtual_host: VirtualHost,
    host: Host<'_>,
    edge: &EdgeConfig,
) -> VirtualHost {
    let timeout = edge
        .response_timeouts
        .get(host.service)
        .or_else(|| edge.response_timeouts.get("*"));
    for route in &mut virtual_host.routes {
        // Use a per-try timeout, which stops running when the response headers arrive. A route
        // timeout would also cut off long response bodies.
        if let Some(action) = &mut route.route
            && let Some(retries) = &mut action.retry_policy
        {
            retries.per_try_timeout = timeout.copied().map(convert::duration);
        }
    }

    if edge.exports_requests {
        details::enable_where_needed(&mut virtual_host.routes, host);
    }
    virtual_host
}

fn group_hosts(host: Host<'_>, edge: &EdgeConfig) -> impl Iterator<Item = VirtualHost> {
    host.routing.group_names.iter().map(move |(name, split)| {
        let route = forwarding_route(matchers::any_request(), split);
        apply_edge_settings(virtual_host(name.as_str(), vec![route]), host, edge)
    })
}

fn virtual_host(name: &str, routes: Vec<Route>) -> VirtualHost {
    VirtualHost {
        name: name.to_owned(),
        domains: vec![name.to_owned(), format!("{name}{DOMAIN}")],
        routes,
        ..VirtualHost::default()
    }
}

fn envoy_route_config(
    name: &str,
    mut hosts: Vec<VirtualHost>,
    edge: &EdgeConfig,
) -> RouteConfiguration {
    let loop_breaker = reject_loops();

    // Remove duplicate domains, which Envoy would reject. Duplicates can occur when one Envoy
    // routes to both `a` and `v2.a`.
    let mut claimed_domains = BTreeSet::new();
    for host in &mut hosts {
        host.domains
            .retain(|domain| claimed_domains.insert(domain.clone()));
        host.routes.insert(0, loop_breaker.clone());
    }
    hosts.retain(|host| !host.domains.is_empty());

    let hop = HeaderValueOption {
        header: Some(HeaderValue {
            key: HOP_HEADER.to_owned(),
            value: format!("%REQ({HOP_HEADER})%1"),
        }),
        append_action: HeaderAppendAction::OverwriteIfExistsOrAdd.into(),
    };

    let is_local = name == EDGE_ROUTE
        && !edge.is_gateway
        && edge.trusted_proxies == 0
        && edge
            .listen
            .is_some_and(|address| address.ip().is_loopback());
    let mut internal_only_headers = Vec::new();
    if !is_local && !edge.keeps_bucket_header {
        internal_only_headers.push(matchers::BUCKET_HEADER.to_owned());
    }

    RouteConfiguration {
        name: name.to_owned(),
        virtual_hosts: hosts,
        request_headers_to_add: vec![hop],
        // Envoy treats every client as external, so it strips these headers from all requests
        // before routing.
        internal_only_headers,
        ignore_port_in_host_matching: true,
        typed_per_filter_config: edge.sticky.iter().map(sticky::script).collect(),
    }
}

/// Builds a route that rejects requests that have passed through [`HOPS_MAX`] Envoys.
fn reject_loops() -> Route {
    let too_many_hops = HeaderMatchSpecifier::StringMatch(StringMatcher {
        contains: "1".repeat(HOPS_MAX),
        ..StringMatcher::default()
    });
    direct_response(
        matchers::header(HOP_HEADER, too_many_hops),
        StatusCode::LOOP_DETECTED,
        "routing loop detected: too many proxies\n",
    )
}

fn direct_response(matcher: RouteMatch, status: StatusCode, reason: &str) -> Route {
    Route {
        r#match: Some(matcher),
        direct_response: Some(DirectResponseAction {
            status: status.as_u16().into(),
            body: Some(DataSource {
                inline_string: reason.to_owned(),
            }),
        }),
        ..Route::default()
    }
}

fn forwarding_route(matcher: RouteMatch, split: &Split) -> Route {
    let clusters = split.iter().map(|(name, weight)| ClusterWeight {
        name: name.clone(),
        weight: Some(*weight),
        ..ClusterWeight::default()
    });
    let action = RouteAction {
        weighted_clusters: Some(WeightedCluster {
            clusters: clusters.collect(),
            // Without `total_weight`, grpc-go before 1.55 rejects the route, and grpc-js-xds 1.14.0
            // sends all traffic to the first cluster.
            total_weight: Some(split.iter().map(|(_, weight)| weight).sum()),
        }),
        // Zero disables Envoy's default 15-second timeout.
        timeout: Some(prost_types::Duration::default()),
        retry_policy: Some(attempts::retry_policy()),
        hash_policy: vec![attempts::hash_policy()],
    };
    Route {
        r#match: Some(matcher),
        route: Some(action),
        ..Route::default()
    }
}
