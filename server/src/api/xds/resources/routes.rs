//! Builds routes (RDS).

use std::collections::BTreeSet;

use http::StatusCode;
use trimtab_proto::xds::v1::header_matcher::HeaderMatchSpecifier;
use trimtab_proto::xds::v1::route_match::PathSpecifier;
use trimtab_proto::xds::v1::{
    ClusterWeight, DirectResponseAction, HeaderAppendAction, HeaderMatcher, HeaderValue,
    HeaderValueOption, RetryPolicy, Route, RouteAction, RouteConfiguration, RouteMatch,
    StringMatcher, VirtualHost, WeightedCluster,
};

use super::Resource;
use crate::api::xds::client_errors;
use crate::api::xds::names::{DOMAIN, EDGE_ROUTE, Type};

/// Envoy appends `1` to the value of this header of each request. A service can register the
/// address of the Envoy itself. Then a request would go round until the Envoy has no memory left.
const HOP_HEADER: &str = "x-trimtab-hop";

/// A request that has passed this number of Envoys gets the status 508 Loop Detected. Proxies
/// between them keep the header.
const HOPS_MAX: usize = 8;

/// Envoy retries only calls that the instance has not processed.
const RETRY_ON: &str = "connect-failure,refused-stream,reset-before-request";
const RETRIES: u32 = 2;

/// The clusters of a service, for its virtual host.
#[derive(Clone, Copy, Debug)]
pub struct Host<'a> {
    pub service: &'a str,
    /// Clusters with weights above 0, whose sum is a `u32`.
    pub weights: &'a [(String, u32)],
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
        header_match_specifier: Some(HeaderMatchSpecifier::StringMatch(StringMatcher {
            contains: "1".repeat(HOPS_MAX),
            ..StringMatcher::default()
        })),
    };
    let refusal = Route {
        r#match: Some(RouteMatch {
            path_specifier: Some(PathSpecifier::Prefix(String::new())),
            headers: vec![has_looped],
        }),
        route: None,
        direct_response: Some(DirectResponseAction {
            status: StatusCode::LOOP_DETECTED.as_u16().into(),
            body: None,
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
            ..RetryPolicy::default()
        }),
        ..RouteAction::default()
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
