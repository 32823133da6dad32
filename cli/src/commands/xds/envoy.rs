//! The bootstrap configuration of Envoy.

use serde_json::{Value, json};

use super::servers::Servers;
use super::tls::Files;
use super::{BootstrapArgs, Node, is_ip, socket_address};

/// The name of the Envoy cluster that contains the replicas.
const REGISTRY: &str = "trimtab-registry";

pub(super) fn bootstrap(
    node: &Node<'_>,
    servers: &Servers,
    tls: Option<&Files>,
    args: &BootstrapArgs,
) -> Value {
    let from_registry = json!({
        "api_type": "GRPC",
        "transport_api_version": "V3",
        "set_node_on_first_message_only": true,
        "grpc_services": [{ "envoy_grpc": { "cluster_name": REGISTRY } }],
    });
    let by_ads = json!({ "resource_api_version": "V3", "ads": {} });
    let mut wanted = json!({ "services": args.services });
    if let Some(listen) = args.listen {
        wanted["listen"] = json!(listen.to_string());
    }
    let mut bootstrap = json!({
        "node": {
            "id": node.id,
            "cluster": "trimtab",
            "locality": { "zone": node.zone },
            "metadata": { "trimtab": wanted },
        },
        "dynamic_resources": {
            "ads_config": from_registry,
            "cds_config": by_ads,
            "lds_config": by_ads,
        },
        "cluster_manager": {
            "load_stats_config": {
                "api_type": "GRPC",
                "transport_api_version": "V3",
                "grpc_services": [{ "envoy_grpc": { "cluster_name": REGISTRY } }],
            },
        },
        "static_resources": { "clusters": [registry(servers, tls)] },
    });
    if let Some(files) = tls {
        bootstrap["node"]["metadata"]["trimtab"]["certificates"] = json!(files.secrets);
    }
    if let Some(socket) = &args.admin {
        bootstrap["admin"] = json!({ "address": { "pipe": { "path": socket } } });
    }
    bootstrap
}

/// The Envoy cluster of the replicas. If the connection to a replica breaks or gets no answer, the
/// next stream goes to another replica.
fn registry(servers: &Servers, tls: Option<&Files>) -> Value {
    let endpoints = servers
        .0
        .iter()
        .map(|(host, port)| json!({ "endpoint": { "address": socket_address(host, *port) } }));
    let endpoints: Vec<Value> = endpoints.collect();
    let is_static = servers.0.iter().all(|(host, _)| is_ip(host));
    let mut registry = json!({
        "name": REGISTRY,
        "type": if is_static { "STATIC" } else { "STRICT_DNS" },
        "connect_timeout": "1s",
        "typed_extension_protocol_options": {
            "envoy.extensions.upstreams.http.v3.HttpProtocolOptions": {
                "@type": "type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions",
                "explicit_http_config": {
                    "http2_protocol_options": {
                        "connection_keepalive": { "interval": "5s", "timeout": "5s" },
                    },
                },
            },
        },
        "load_assignment": {
            "cluster_name": REGISTRY,
            "endpoints": [{ "lb_endpoints": endpoints }],
        },
    });
    if let Some(files) = tls {
        registry["transport_socket"] = files.transport_socket(servers);
    }
    registry
}
