//! Generates Envoy's bootstrap configuration.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};
use trimtab_server::adapters::xds::edge_config::{EdgeConfig, SourceNamespace, Sticky};
use trimtab_server::adapters::xds::request_stats::config::{self as request_stats, extension};
use trimtab_server::adapters::xds::resources::{EDGE_LISTENER, edge_filter};

use super::servers::Servers;
use super::tls::TlsFiles;
use super::{Node, is_ip, socket_address};
use crate::args::positive_duration;
use crate::error::{CliError, ErrorReason};

/// The name of the Envoy cluster that contains the replicas.
const REGISTRY_CLUSTER: &str = "trimtab-registry";

/// The Envoy cluster for exporting request statistics. It contains the same replicas as
/// [`REGISTRY_CLUSTER`], but is separate so that a stalled export can't delay route updates.
const REPORTS_CLUSTER: &str = "trimtab-reports";

const CONNECTIONS_DEFAULT: u32 = 50_000;

#[derive(Debug, Default, PartialEq, Args)]
#[command(next_help_heading = "Envoy options")]
pub(super) struct EnvoyArgs {
    /// Address for Envoy to listen on. Requests are routed by their Host header, such as catalog or
    /// catalog.trimtab
    #[arg(long, value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
    /// Send every request to the only SERVICE, whatever its Host header. Use this behind another
    /// proxy or a Kubernetes Service
    #[arg(long, requires = "listen", conflicts_with_all = ["group_names", "hosts", "static_listener"])]
    gateway: bool,
    /// Kubernetes namespace that the gateway runs in. It returns 503 if the service belongs to
    /// another namespace
    #[arg(long, value_name = "SOURCE/NAMESPACE", value_parser = parse_namespace, requires = "gateway")]
    namespace: Option<String>,
    /// Route the host GROUP.SERVICE to that group, even if it's dark. Don't use on public listeners
    #[arg(long)]
    group_names: bool,
    /// Include the listener in the file so that you can customize it, for example to add TLS
    #[arg(long, requires = "listen")]
    static_listener: bool,
    /// Public hostname for a service, such as shop=www.example.com. SERVICE is optional if there is
    /// only one. Can be repeated
    #[arg(long = "host", value_name = "[SERVICE=]HOST", value_parser = |text: &str| parse_per_service(text, parse_name))]
    hosts: Vec<PerService<String>>,
    /// Return 504 if response headers don't arrive within this time. Can be repeated [default: no
    /// timeout]
    #[arg(long = "response-timeout", value_name = "[SERVICE=]DURATION", value_parser = |text: &str| parse_per_service(text, parse_timeout))]
    response_timeouts: Vec<PerService<Duration>>,
    /// Maximum number of downstream connections [default: 50000]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max_connections: Option<u32>,
    /// Trust the trimtab-bucket header from remote callers. Don't use on public listeners
    #[arg(long, conflicts_with_all = ["sticky_header", "sticky_cookie"])]
    keep_bucket_header: bool,
    /// Log each request to Envoy's stdout
    #[arg(long, requires = "listen")]
    access_log: bool,
    /// Aggregate all methods in reports, so that request paths aren't sent to the registry
    #[arg(long, requires = "listen")]
    no_methods: bool,
    /// Don't inspect response bodies, so that field names aren't sent to the registry. Canary
    /// analysis then only compares response headers
    #[arg(long, requires = "listen")]
    no_bodies: bool,
    /// Route requests with the same value for this header to the same release
    #[arg(long, value_name = "NAME", value_parser = parse_name, conflicts_with = "sticky_cookie")]
    sticky_header: Option<String>,
    /// Keep each browser on one release by setting a cookie with this name
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    sticky_cookie: Option<String>,
    /// Number of trusted proxies in front of Envoy, whose X-Forwarded-Proto is preserved [default:
    /// 0]
    #[arg(long, value_name = "N")]
    trusted_proxies: Option<u8>,
    /// Directory for the two SDS files that point Envoy to the --tls certificate [default: the
    /// --tls directory]
    #[arg(long, value_name = "DIR")]
    pub(super) secrets: Option<PathBuf>,
    /// Unix socket for Envoy's admin interface. TCP isn't supported, because any service could
    /// register that address and expose it to callers
    #[arg(long, value_name = "SOCKET")]
    admin: Option<PathBuf>,
}

/// A flag value of the form `[SERVICE=]VALUE`.
#[derive(Debug, Clone, PartialEq)]
struct PerService<T> {
    service: Option<String>,
    value: T,
}

pub(super) fn bootstrap(
    node: &Node<'_>,
    servers: &Servers,
    tls: Option<&TlsFiles>,
    services: &[String],
    args: &EnvoyArgs,
    part_of: Option<&str>,
) -> Result<Value, CliError> {
    let ads_config = json!({
        "api_type": "GRPC",
        "transport_api_version": "V3",
        "set_node_on_first_message_only": true,
        "grpc_services": [{ "envoy_grpc": {
            "cluster_name": REGISTRY_CLUSTER,
            // Envoy's default backoff could delay reconnecting by up to 30 seconds after the
            // registry recovers.
            "retry_policy": { "retry_back_off": { "base_interval": "0.5s", "max_interval": "4s" } },
        } }],
    });
    let ads_source = json!({ "resource_api_version": "V3", "ads": {} });
    let trimtab_metadata = node_metadata(services, args)?;

    let mut bootstrap = json!({
        "node": {
            "id": node.id,
            "cluster": "trimtab",
            "locality": { "zone": node.zone },
            "metadata": { "trimtab": trimtab_metadata },
        },
        "dynamic_resources": {
            "ads_config": ads_config,
            "cds_config": ads_source,
            "lds_config": ads_source,
        },
        "cluster_manager": {
            "load_stats_config": {
                "api_type": "GRPC",
                "transport_api_version": "V3",
                "grpc_services": [{ "envoy_grpc": { "cluster_name": REGISTRY_CLUSTER } }],
            },
        },
        // If a header is repeated, make Envoy join its values before matching routing rules, as all
        // other clients do.
        "layered_runtime": { "layers": [{
            "name": "trimtab",
            "static_layer": { "envoy.reloadable_features.match_headers_individually": false },
        }] },
        "static_resources": { "clusters": [registry_cluster(REGISTRY_CLUSTER, servers, tls)] },
        "overload_manager": { "resource_monitors": [connection_limit(args)] },
    });

    if let Some(listen) = args.listen {
        let part_of = if args.namespace.is_some() {
            Some(request_stats::GATEWAY)
        } else {
            part_of
        };
        for (field, value) in request_stats::bootstrap_fields(REPORTS_CLUSTER, part_of) {
            bootstrap[field] = value;
        }

        let resources = &mut bootstrap["static_resources"];
        resources["clusters"] = json!([
            registry_cluster(REGISTRY_CLUSTER, servers, tls),
            reports_cluster(servers, tls)
        ]);
        if args.static_listener {
            resources["listeners"] = json!([listener(listen, args)]);
        }
    }

    if let Some(files) = tls {
        bootstrap["node"]["metadata"]["trimtab"]["certificates"] = json!(files.secrets);
    }
    if let Some(socket) = &args.admin {
        bootstrap["admin"] = json!({ "address": { "pipe": { "path": socket } } });
        bootstrap["admin"]["ignore_global_conn_limit"] = json!(true);
    }
    Ok(bootstrap)
}

/// Checks the number of services, and that `--host` and `--response-timeout` only refer to them.
pub(super) fn check_services(services: &[String], args: &EnvoyArgs) -> Result<(), CliError> {
    if services.is_empty() {
        let message = "Envoy needs a list of services to route to";
        return Err(CliError::new(ErrorReason::InvalidArgument, message)
            .hint("add their names, as in `trimtab xds bootstrap --for envoy catalog cart`"));
    }
    if args.gateway && services.len() > 1 {
        let message = format!("--gateway takes one service, not {}", services.len());
        return Err(CliError::new(ErrorReason::InvalidArgument, message)
            .hint("run a separate gateway for each service"));
    }

    let in_hosts = args.hosts.iter().map(|flag| &flag.service);
    let in_timeouts = args.response_timeouts.iter().map(|flag| &flag.service);
    for service in in_hosts.chain(in_timeouts).flatten() {
        if !services.contains(service) {
            let message = format!(
                "--host or --response-timeout refers to {service}, which this Envoy does not \
                 route to"
            );
            return Err(CliError::new(ErrorReason::InvalidArgument, message)
                .hint("add it to the list of services"));
        }
    }
    Ok(())
}

/// Maps each lowercased `--host` name to its service.
fn services_by_host<'a>(
    services: &'a [String],
    args: &'a EnvoyArgs,
) -> Result<BTreeMap<String, &'a String>, CliError> {
    let invalid = |message: String| CliError::new(ErrorReason::InvalidArgument, message);

    let mut hosts = BTreeMap::new();
    for PerService {
        service,
        value: host,
    } in &args.hosts
    {
        let service = match (service, services) {
            (Some(service), _) => service,
            (None, [only_service]) => only_service,
            (None, _) => {
                return Err(invalid(format!("--host {host} does not specify a service"))
                    .hint(format!("use --host SERVICE={host}")));
            }
        };
        if hosts.insert(host.to_ascii_lowercase(), service).is_some() {
            return Err(invalid(format!("--host {host} is specified twice"))
                .hint("each hostname can only map to one service"));
        }
    }
    Ok(hosts)
}

/// Returns the node metadata, which tells the registry how to configure this Envoy.
fn node_metadata(services: &[String], args: &EnvoyArgs) -> Result<Value, CliError> {
    let hosts = services_by_host(services, args)?;
    let timeouts: BTreeMap<_, _> = args
        .response_timeouts
        .iter()
        .map(|timeout| {
            (
                timeout.service.as_deref().unwrap_or("*"),
                timeout.value.as_secs_f64(),
            )
        })
        .collect();
    let dynamic_listen = if args.static_listener {
        None
    } else {
        args.listen
    };

    let mut metadata = json!({
        "services": services,
        "gateway": args.gateway,
        "namespace": args.namespace,
        "listen": dynamic_listen,
        "access_log": args.access_log,
        "exports_requests": args.listen.is_some(),
        "no_methods": args.no_methods,
        "no_bodies": args.no_bodies,
        "group_names": args.group_names,
        "hosts": hosts,
        "response_timeouts": timeouts,
        "keep_bucket_header": args.keep_bucket_header,
        "sticky_header": args.sticky_header,
        "sticky_cookie": args.sticky_cookie,
        "trusted_proxies": args.trusted_proxies,
    });

    // Omit unset options from the file.
    if let Some(fields) = metadata.as_object_mut() {
        fields.retain(|_, value| ![json!(null), json!(false), json!({})].contains(value));
    }
    Ok(metadata)
}

fn listener(address: SocketAddr, args: &EnvoyArgs) -> Value {
    let header = args.sticky_header.clone().map(Sticky::Header);
    let edge = EdgeConfig {
        sticky: header.or(args.sticky_cookie.clone().map(Sticky::Cookie)),
        trusted_proxies: args.trusted_proxies.unwrap_or(0),
        exports_requests: true,
        has_access_log: args.access_log,
        has_no_methods: args.no_methods,
        has_no_bodies: args.no_bodies,
        ..EdgeConfig::default()
    };
    json!({
        "name": EDGE_LISTENER,
        "address": socket_address(&address.ip().to_string(), address.port()),
        "filter_chains": [{ "filters": [edge_filter(&edge)] }],
    })
}

fn connection_limit(args: &EnvoyArgs) -> Value {
    let limit = args.max_connections.unwrap_or(CONNECTIONS_DEFAULT);
    extension(
        "envoy.resource_monitors.global_downstream_max_connections",
        "resource_monitors.downstream_connections.v3.DownstreamConnectionsConfig",
        json!({ "max_active_downstream_connections": limit }),
    )
}

/// Returns the Envoy cluster for request statistics. Exports are sent round-robin, and a failing
/// replica is temporarily ejected.
fn reports_cluster(servers: &Servers, tls: Option<&TlsFiles>) -> Value {
    let mut cluster = registry_cluster(REPORTS_CLUSTER, servers, tls);
    cluster["outlier_detection"] = json!({ "consecutive_5xx": 1, "max_ejection_percent": 50 });
    cluster
}

/// Parses `[SERVICE=]VALUE`.
fn parse_per_service<T>(
    text: &str,
    parse: fn(&str) -> Result<T, String>,
) -> Result<PerService<T>, String> {
    let (service, value) = match text.split_once('=') {
        Some((service, value)) => (Some(parse_name(service)?), value),
        None => (None, text),
    };
    Ok(PerService {
        service,
        value: parse(value)?,
    })
}

fn parse_namespace(text: &str) -> Result<String, &'static str> {
    let parsed = SourceNamespace::parse(text).map(|namespace| namespace.to_string());
    parsed.ok_or("must be SOURCE/NAMESPACE, for example kubernetes/shop")
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    let timeout = positive_duration(text).map_err(|error| error.to_string())?;
    if !(0.001..=86_400.0).contains(&timeout.as_secs_f64()) {
        return Err("must be between 1ms and 24h".to_owned());
    }
    Ok(timeout)
}

/// Validates a host, header or cookie name.
fn parse_name(text: &str) -> Result<String, String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if (1..=253).contains(&text.len()) && text.bytes().all(is_allowed) {
        return Ok(text.to_owned());
    }
    Err("must be 1 to 253 characters from [A-Za-z0-9._-]".to_owned())
}

/// Returns an Envoy cluster containing the replicas. If a connection drops or stops responding, the
/// next stream fails over to another replica.
fn registry_cluster(name: &str, servers: &Servers, tls: Option<&TlsFiles>) -> Value {
    let endpoints: Vec<Value> = servers
        .addresses
        .iter()
        .map(|server| json!({ "endpoint": { "address": socket_address(&server.host, server.port) } }))
        .collect();
    let is_static = servers.addresses.iter().all(|server| is_ip(&server.host));

    let mut registry = json!({
        "name": name,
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
            "cluster_name": name,
            "endpoints": [{ "lb_endpoints": endpoints }],
        },
    });

    if let Some(files) = tls {
        registry["transport_socket"] = files.transport_socket(servers);
    }
    registry
}
