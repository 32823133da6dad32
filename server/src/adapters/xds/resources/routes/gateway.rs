//! Virtual hosts for a gateway, an Envoy that sends every request to one service.
//!
//! A gateway sits behind a Kubernetes Service or another proxy, so external clients may control the
//! `Host` header. It must never select a service or a release.

use http::StatusCode;
use trimtab_proto::xds::v1::VirtualHost;

use super::{Host, apply_edge_settings, direct_response, service_host};
use crate::adapters::xds::edge_config::EdgeConfig;
use crate::adapters::xds::resources::matchers;

/// The host for readiness probes. The response comes from an xDS route, so a probe fails until the
/// gateway has received its routes.
const READY_HOST: &str = "ready.trimtab.invalid";

/// Builds a gateway's virtual hosts. `host` is `None` if the gateway can't route to its service.
pub(super) fn virtual_hosts(host: Option<Host<'_>>, edge: &EdgeConfig) -> Vec<VirtualHost> {
    let service = match host {
        Some(host) => VirtualHost {
            domains: vec!["*".to_owned()],
            ..apply_edge_settings(service_host(host), host, edge)
        },
        None => fixed_response(
            "*",
            StatusCode::SERVICE_UNAVAILABLE,
            "Trimtab gateway: the service isn't registered, or belongs to another namespace\n",
        ),
    };
    vec![
        service,
        fixed_response(READY_HOST, StatusCode::OK, "ready\n"),
    ]
}

fn fixed_response(domain: &str, status: StatusCode, body: &str) -> VirtualHost {
    VirtualHost {
        name: format!("trimtab:{}", status.as_u16()),
        domains: vec![domain.to_owned()],
        routes: vec![direct_response(matchers::any_request(), status, body)],
        ..VirtualHost::default()
    }
}
