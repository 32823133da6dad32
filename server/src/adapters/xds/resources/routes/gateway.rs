//! Virtual hosts for a gateway, the Envoy that sits behind a namespace's Kubernetes Services.

use http::StatusCode;
use trimtab_proto::xds::v1::header_matcher::HeaderMatchSpecifier;
use trimtab_proto::xds::v1::route_match::PathSpecifier;
use trimtab_proto::xds::v1::{Route, RouteMatch, VirtualHost};
use trimtab_registry::source::Namespace;

use super::{Host, apply_edge_settings, direct_response, service_host};
use crate::adapters::xds::edge_config::EdgeConfig;
use crate::adapters::xds::resources::matchers;

/// The gateway's readiness probe path. The response comes from an xDS route, so the probe fails
/// until the gateway has received its routes.
const READY_PATH: &str = "/trimtab/ready";

pub(super) fn virtual_hosts(
    hosts: &[Host<'_>],
    namespace: &Namespace,
    edge: &EdgeConfig,
) -> Vec<VirtualHost> {
    let public = hosts.iter().filter_map(|host| public_host(*host, edge));
    let internal = hosts
        .iter()
        .map(|host| internal_host(*host, namespace, edge));
    public
        .chain(internal)
        .chain([catch_all_host(namespace)])
        .collect()
}

/// Builds the in-cluster virtual host, which matches every form of the Service's DNS name in any
/// cluster domain.
fn internal_host(host: Host<'_>, namespace: &Namespace, edge: &EdgeConfig) -> VirtualHost {
    let mut internal = apply_edge_settings(service_host(host), host, edge);
    let names = ["", ".svc", ".svc.*"].map(|end| format!("{}.{namespace}{end}", host.service));
    internal.domains.extend(names);
    internal.routes.insert(0, reject_ingress());
    internal
}

/// Builds a route that rejects requests from the ingress port.
///
/// An external client could vary the `Host` header to discover which services exist. To prevent
/// that, internal and unknown hosts return the same response.
fn reject_ingress() -> Route {
    let is_present = HeaderMatchSpecifier::PresentMatch(true);
    direct_response(
        matchers::header(matchers::INGRESS_HEADER, is_present),
        StatusCode::NOT_FOUND,
        "unknown host: this port only serves the hosts listed in gateway.hosts\n",
    )
}

/// Builds the virtual host for a service's public hostnames, if it has any.
///
/// The bucket header is ignored and stripped, so that external clients can't pick a release of this
/// service or its dependencies.
fn public_host(host: Host<'_>, edge: &EdgeConfig) -> Option<VirtualHost> {
    let domains: Vec<String> = edge
        .hosts
        .iter()
        .filter(|(_, service)| service.as_str() == host.service)
        .map(|(name, _)| name.clone())
        .collect();
    if domains.is_empty() {
        return None;
    }

    let mut routing = host.routing.clone();
    routing.buckets.clear();
    let by_weights = service_host(Host {
        routing: &routing,
        ..host
    });

    Some(VirtualHost {
        name: format!("{}:public", host.service),
        domains,
        request_headers_to_remove: [matchers::BUCKET_HEADER, matchers::INGRESS_HEADER]
            .map(str::to_owned)
            .into(),
        ..apply_edge_settings(by_weights, host, edge)
    })
}

fn catch_all_host(namespace: &Namespace) -> VirtualHost {
    let probe = RouteMatch {
        path_specifier: Some(PathSpecifier::Prefix(READY_PATH.to_owned())),
        ..RouteMatch::default()
    };

    let reason = format!(
        "Trimtab gateway: the Host header does not match any service in namespace {namespace}. \
         Use the name from the Pods' trimtab/service label rather than an IP address, or add the \
         hostname to gateway.hosts in the Helm chart\n"
    );
    VirtualHost {
        name: "trimtab:unknown".to_owned(),
        domains: vec!["*".to_owned()],
        routes: vec![
            reject_ingress(),
            direct_response(probe, StatusCode::OK, "ready\n"),
            direct_response(matchers::any_request(), StatusCode::NOT_FOUND, &reason),
        ],
        ..VirtualHost::default()
    }
}
