//! The virtual hosts of a gateway: an Envoy behind the Kubernetes Services of one namespace.

use http::StatusCode;
use trimtab_proto::xds::v1::header_matcher::HeaderMatchSpecifier;
use trimtab_proto::xds::v1::route_match::PathSpecifier;
use trimtab_proto::xds::v1::{Route, RouteMatch, VirtualHost};
use trimtab_registry::source::Namespace;

use super::{Host, direct_response, service_host, with_settings};
use crate::adapters::xds::edge_config::EdgeConfig;
use crate::adapters::xds::resources::matchers;

/// The path of the readiness probe. A route answers it, so a gateway without routes is not ready.
const READY_PATH: &str = "/trimtab/ready";

pub(super) fn virtual_hosts(
    hosts: &[Host<'_>],
    namespace: &Namespace,
    edge: &EdgeConfig,
) -> Vec<VirtualHost> {
    let public = hosts.iter().filter_map(|host| public(*host, edge));
    let internal = hosts.iter().map(|host| internal(*host, namespace, edge));
    public.chain(internal).chain([unknown(namespace)]).collect()
}

/// Takes each form of the DNS name of a Service, in any cluster domain.
fn internal(host: Host<'_>, namespace: &Namespace, edge: &EdgeConfig) -> VirtualHost {
    let mut internal = with_settings(service_host(host), host, edge);
    let names = ["", ".svc", ".svc.*"].map(|end| format!("{}.{namespace}{end}", host.service));
    internal.domains.extend(names);
    internal.routes.insert(0, reject_ingress());
    internal
}

/// A visitor chooses the `Host` header. The answer is the same for internal and for unknown hosts,
/// so that it does not show which services exist.
fn reject_ingress() -> Route {
    let is_present = HeaderMatchSpecifier::PresentMatch(true);
    direct_response(
        matchers::header(matchers::INGRESS_HEADER, is_present),
        StatusCode::NOT_FOUND,
        "this port serves only the hosts in gateway.hosts\n",
    )
}

/// A visitor must not choose a bucket, here or in the services behind this one.
fn public(host: Host<'_>, edge: &EdgeConfig) -> Option<VirtualHost> {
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
        ..with_settings(by_weights, host, edge)
    })
}

fn unknown(namespace: &Namespace) -> VirtualHost {
    let probe = RouteMatch {
        path_specifier: Some(PathSpecifier::Prefix(READY_PATH.to_owned())),
        ..RouteMatch::default()
    };

    let reason = format!(
        "this Trimtab gateway chooses the service by the Host header, and namespace {namespace} \
         has no such service. Use the name in the label trimtab/service of its Pods, not an IP \
         address. Add other names to gateway.hosts of the chart\n"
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
