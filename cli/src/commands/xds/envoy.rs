//! The bootstrap configuration of Envoy.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use serde_json::{Value, json};

use super::servers::Servers;
use super::tls::Files;
use super::{Node, is_ip, socket_address};

/// The name of the Envoy cluster that contains the replicas.
const REGISTRY: &str = "trimtab-registry";

#[derive(Debug, Default, PartialEq, Args)]
#[command(next_help_heading = "Options for Envoy")]
pub(super) struct EnvoyArgs {
    /// The address that Envoy listens on. It routes by the Host of each request (catalog,
    /// catalog.trimtab)
    #[arg(long, value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
    /// Let the Host GROUP.SERVICE reach that group, also a dark one. Not for the internet
    #[arg(long)]
    group_names: bool,
    /// A public name of the only service that ends like a name of a group: example.shop for the
    /// service shop. Can be given several times
    #[arg(long = "host", value_name = "HOST", value_parser = name)]
    hosts: Vec<String>,
    /// Keep requests with the same value of this header on one release
    #[arg(long, value_name = "NAME", value_parser = name, conflicts_with = "sticky_cookie")]
    sticky_header: Option<String>,
    /// Keep each browser on one release, by a cookie of this name that Envoy sets
    #[arg(long, value_name = "NAME", value_parser = name)]
    sticky_cookie: Option<String>,
    /// The number of proxies before Envoy. It keeps their X-Forwarded-Proto [default: 0]
    #[arg(long, value_name = "N")]
    trusted_proxies: Option<u8>,
    /// Where to write two files that Envoy needs with --tls. They have the paths of the certificate
    /// [default: the directory of --tls]
    #[arg(long, value_name = "DIR")]
    pub(super) secrets: Option<PathBuf>,
    /// The Unix socket of Envoy's admin interface. At a TCP address, each service could make it
    /// reachable for callers
    #[arg(long, value_name = "SOCKET")]
    admin: Option<PathBuf>,
}

pub(super) fn bootstrap(
    node: &Node<'_>,
    servers: &Servers,
    tls: Option<&Files>,
    services: &[String],
    args: &EnvoyArgs,
) -> Value {
    let from_registry = json!({
        "api_type": "GRPC",
        "transport_api_version": "V3",
        "set_node_on_first_message_only": true,
        "grpc_services": [{ "envoy_grpc": { "cluster_name": REGISTRY } }],
    });
    let by_ads = json!({ "resource_api_version": "V3", "ads": {} });
    let mut wanted = json!({ "services": services });
    let settings = [
        ("listen", json!(args.listen)),
        ("group_names", json!(args.group_names.then_some(true))),
        (
            "hosts",
            json!((!args.hosts.is_empty()).then_some(&args.hosts)),
        ),
        ("sticky_header", json!(args.sticky_header)),
        ("sticky_cookie", json!(args.sticky_cookie)),
        ("trusted_proxies", json!(args.trusted_proxies)),
    ];
    for (key, value) in settings.into_iter().filter(|(_, value)| !value.is_null()) {
        wanted[key] = value;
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
        // Rules match the joined values of a repeated header, as in all other clients.
        "layered_runtime": { "layers": [{
            "name": "trimtab",
            "static_layer": { "envoy.reloadable_features.match_headers_individually": false },
        }] },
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

/// The name of a host, a header or a cookie.
fn name(text: &str) -> Result<String, &'static str> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if (1..=253).contains(&text.len()) && text.bytes().all(is_allowed) {
        return Ok(text.to_owned());
    }
    Err("must be 1 to 253 of [A-Za-z0-9._-]")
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
