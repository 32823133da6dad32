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

/// The header that counts the Envoys which a request has passed: each appends `1` to its value.
///
/// A service can register the address of the Envoy itself. Without this count, a request would then
/// loop until the Envoy has no memory left.
const HOP_HEADER: &str = "x-trimtab-hop";

/// A request that has passed this number of Envoys gets the status 508 Loop Detected. Proxies
/// between them keep the header.
const HOPS_MAX: usize = 8;

/// A service, for its virtual hosts.
#[derive(Clone, Copy, Debug)]
pub struct Host<'a> {
    pub service: &'a str,
    pub routing: &'a Routing,
}

/// The route of one service. `edge` is `None` for gRPC clients. They do not forward requests, and
/// some reject a route that detects loops.
pub fn route(host: Host<'_>, edge: Option<&EdgeConfig>) -> Resource {
    let route = match edge {
        Some(edge) => for_envoy(host.service, single_service_hosts(host, edge), edge),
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

/// The route of an Envoy at the edge.
pub fn edge_route(hosts: &[Host<'_>], edge: &EdgeConfig) -> Resource {
    let virtual_hosts = match (hosts, &edge.namespace) {
        (_, Some(from)) => gateway::virtual_hosts(hosts, &from.namespace, edge),
        ([host], None) if edge.services.len() == 1 => single_service_hosts(*host, edge),
        _ => {
            let services = hosts.iter().map(|host| public_host(*host, edge));
            let groups = hosts.iter().flat_map(|host| group_hosts(*host, edge));
            services.chain(groups).collect()
        }
    };
    Resource::new(Type::Route, &for_envoy(EDGE_ROUTE, virtual_hosts, edge))
}

/// A service takes requests for any host, except for the names of groups and of other services.
/// Otherwise a test of one release could pass on another.
fn single_service_hosts(host: Host<'_>, edge: &EdgeConfig) -> Vec<VirtualHost> {
    let mut service = public_host(host, edge);
    service.domains.push("*".to_owned());
    // The host itself can be a `GROUP.SERVICE`, so only its last label names the service.
    let name = host.service.rsplit('.').next().unwrap_or(host.service);

    let reason = if edge.has_group_names {
        "no group or service of this listener has this name\n"
    } else {
        "names of groups are off: see --group-names and --host of trimtab xds bootstrap\n"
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
        routes.push(forward(matchers::condition(rule), split));
    }

    // Higher buckets come first, because grpc-java includes the end of a range. A bucket at a
    // boundary then matches two ranges, and the first match must be the higher one.
    for (range, split) in routing.buckets.iter().rev() {
        routes.push(forward(matchers::buckets(range), split));
    }

    // The weights match all calls, so none reaches the announced clusters.
    for split in [&routing.weights, &routing.announced] {
        if !split.is_empty() {
            routes.push(forward(matchers::any_request(), split));
        }
    }

    virtual_host(host.service, routes)
}

fn public_host(host: Host<'_>, edge: &EdgeConfig) -> VirtualHost {
    let mut service = with_settings(service_host(host), host, edge);
    let names = edge
        .hosts
        .iter()
        .filter(|(_, service)| service.as_str() == host.service);
    service.domains.extend(names.map(|(name, _)| name.clone()));
    service
}

fn with_settings(mut virtual_host: VirtualHost, host: Host<'_>, edge: &EdgeConfig) -> VirtualHost {
    let timeout = edge
        .response_timeouts
        .get(host.service)
        .or_else(|| edge.response_timeouts.get("*"));
    for route in &mut virtual_host.routes {
        // The timeout is set per try. Unlike the route's timeout, that ends when the response
        // headers arrive, so it does not cut off a long body.
        if let Some(action) = &mut route.route
            && let Some(retries) = &mut action.retry_policy
        {
            retries.per_try_timeout = timeout.copied().map(convert::duration);
        }
    }

    if edge.exports_requests {
        details::add(&mut virtual_host.routes, host);
    }
    virtual_host
}

fn group_hosts(host: Host<'_>, edge: &EdgeConfig) -> impl Iterator<Item = VirtualHost> {
    host.routing.group_names.iter().map(move |(name, split)| {
        let route = forward(matchers::any_request(), split);
        with_settings(virtual_host(name.as_str(), vec![route]), host, edge)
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

fn for_envoy(name: &str, mut hosts: Vec<VirtualHost>, edge: &EdgeConfig) -> RouteConfiguration {
    let has_looped = HeaderMatchSpecifier::StringMatch(StringMatcher {
        contains: "1".repeat(HOPS_MAX),
        ..StringMatcher::default()
    });
    let has_looped = matchers::header(HOP_HEADER, has_looped);
    let loop_breaker = direct_response(has_looped, StatusCode::LOOP_DETECTED, "too many proxies\n");

    // Envoy rejects duplicate domains, which the services `v2.a` and `a` could cause.
    let mut seen = BTreeSet::new();
    for host in &mut hosts {
        host.domains.retain(|domain| seen.insert(domain.clone()));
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
        // Envoy treats no client address as internal, so it removes these headers from each request
        // before it chooses a route.
        internal_only_headers,
        ignore_port_in_host_matching: true,
        typed_per_filter_config: edge.sticky.iter().map(sticky::script).collect(),
    }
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

fn forward(matcher: RouteMatch, split: &Split) -> Route {
    let clusters = split.iter().map(|(name, weight)| ClusterWeight {
        name: name.clone(),
        weight: Some(*weight),
        ..ClusterWeight::default()
    });
    let action = RouteAction {
        weighted_clusters: Some(WeightedCluster {
            clusters: clusters.collect(),
            // Without the total, grpc-go before 1.55 rejects the route, and grpc-js-xds 1.14.0
            // sends all calls to the first cluster.
            total_weight: Some(split.iter().map(|(_, weight)| weight).sum()),
        }),
        // Disables Envoy's timeout of 15 seconds.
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
