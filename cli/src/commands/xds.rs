//! `trimtab xds`: generates bootstrap configuration for gRPC xDS clients and Envoy.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand, ValueEnum};

use self::envoy::EnvoyArgs;
use self::grpc::ClientTls;
use self::servers::Servers;
use self::tls::TlsFiles;
use crate::actor;
use crate::args::GlobalArgs;
use crate::context::Context;
use crate::error::{CliError, ErrorReason};
use crate::registration_args::NAME_BYTES_MAX;

mod envoy;
mod grpc;
mod servers;
mod tls;

pub(crate) const EXAMPLES: &str = "\
Envoy and the gRPC clients for Python, Go, Java, Node, C++, Ruby and PHP can route by the same
weights as the Trimtab client. Start the replicas with `trimtab serve --xds IP:PORT`, and give each
client a bootstrap file. gRPC clients then dial xds:///SERVICE.

By default, the file lists every replica's address. The Go and Java clients only accept one, so use
--servers with a DNS name that resolves to all replicas. With --tls, every gRPC client needs such a
name, and it must appear in each replica's certificate. `trimtab cert` includes the name trimtab.

Examples:
  trimtab xds bootstrap > bootstrap.json
  GRPC_XDS_BOOTSTRAP=bootstrap.json python3 caller.py     dials xds:///catalog
  trimtab xds bootstrap --servers registry.example:7080    for Go and Java
  trimtab xds bootstrap --tls /etc/catalog/tls --servers trimtab:7080
  trimtab xds bootstrap --for envoy --listen 127.0.0.1:8080 catalog > envoy.json
  trimtab xds bootstrap --for envoy --listen 0.0.0.0:80 --sticky-cookie release catalog
  trimtab xds bootstrap --for envoy --gateway --listen 127.0.0.1:8080 catalog
  envoy --config-path envoy.json";

#[derive(Debug, Args)]
pub(crate) struct XdsArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Print a client's bootstrap configuration
    Bootstrap(BootstrapArgs),
}

#[derive(Debug, Args)]
struct BootstrapArgs {
    /// Services that Envoy routes to. Required for Envoy, and not needed for gRPC clients
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Type of client to configure
    #[arg(long = "for", value_enum, default_value_t = ClientKind::Grpc)]
    reader: ClientKind,
    /// The replicas' xDS addresses, or one DNS name that resolves to all of them [default:
    /// discovered from the registry]
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
    servers: Vec<String>,
    /// Client name shown in `trimtab status` [default: the hostname]
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Service and release that the client belongs to, used to trace failures to their cause
    /// [default: the service in its certificate]
    #[arg(long, value_name = "SERVICE[/GROUP]", value_parser = parse_part_of)]
    part_of: Option<String>,
    /// Zone that the client runs in
    #[arg(
        long,
        value_name = "ZONE",
        default_value = "",
        hide_default_value = true
    )]
    zone: String,
    /// Write the configuration to this file [default: stdout]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    #[command(flatten)]
    envoy: EnvoyArgs,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
enum ClientKind {
    // The variants avoid doc comments, which would switch clap to its much longer help layout.
    Grpc,
    Envoy,
}

/// The client's xDS node identity.
struct Node<'a> {
    id: String,
    zone: &'a str,
}

/// Validates `--part-of` locally, because the registry silently ignores invalid values.
fn parse_part_of(text: &str) -> Result<String, &'static str> {
    let is_name = |name: &str| {
        let punctuation = ['.', '_', '-'];
        (1..=NAME_BYTES_MAX).contains(&name.len())
            && name.trim_matches(punctuation) == name
            && name.chars().all(|character| {
                character.is_ascii_alphanumeric() || punctuation.contains(&character)
            })
    };

    let service = text.split('/').next().unwrap_or_default();
    if !text.splitn(2, '/').all(is_name) {
        Err(
            "each name must be 1 to 63 characters from [A-Za-z0-9._-], starting and ending with \
             a letter or digit",
        )
    } else if service.contains(|character: char| character == '.' || character.is_ascii_uppercase())
    {
        Err("the service name must be lowercase and contain no dots")
    } else {
        Ok(text.to_owned())
    }
}

pub(crate) async fn run(
    args: &XdsArgs,
    global: &GlobalArgs,
    context: &Context,
) -> Result<(), CliError> {
    let Command::Bootstrap(args) = &args.command;
    if args.reader == ClientKind::Grpc && args.envoy != EnvoyArgs::default() {
        let message = "Envoy options such as --listen do not apply to gRPC clients";
        return Err(CliError::new(ErrorReason::InvalidArgument, message).hint("add --for envoy"));
    }
    if args.reader == ClientKind::Envoy {
        envoy::check_services(&args.services, &args.envoy)?;
    }

    let tls = TlsFiles::from_flags(global, args.envoy.secrets.as_deref())?;
    let servers = match args.servers.as_slice() {
        [] => Servers::from_replicas(context).await?,
        addresses => Servers::parse(addresses)?,
    };
    let node_id = args.node.clone().or_else(actor::host);
    let node = Node {
        id: node_id.unwrap_or_else(|| "unnamed".to_owned()),
        zone: &args.zone,
    };

    let mut bootstrap = match args.reader {
        ClientKind::Grpc => {
            check_grpc_servers(&servers, tls.is_some(), context)?;
            let client_tls = ClientTls {
                to_registry: tls.as_ref(),
                to_instances: tls.as_ref(),
            };
            grpc::bootstrap(&node, &servers.target().await?, client_tls)
        }
        ClientKind::Envoy => {
            if let Some(files) = &tls {
                files.write_secrets()?;
            }
            envoy::bootstrap(
                &node,
                &servers,
                tls.as_ref(),
                &args.services,
                &args.envoy,
                args.part_of.as_deref(),
            )?
        }
    };
    if let Some(part_of) = &args.part_of {
        bootstrap["node"]["metadata"]["trimtab"]["part_of"] = part_of.as_str().into();
    }

    if args.reader == ClientKind::Grpc {
        for service in &args.services {
            context
                .output
                .note(&format!("use the gRPC target xds:///{service}"));
        }
    }

    write_bootstrap(&bootstrap, args.out.as_deref(), context)
}

/// Checks that gRPC clients can use `servers`.
///
/// No gRPC client supports multiple xDS addresses over TLS, so that combination is an error.
/// Without TLS, multiple addresses only produce a warning.
fn check_grpc_servers(
    servers: &Servers,
    uses_tls: bool,
    context: &Context,
) -> Result<(), CliError> {
    if servers.addresses.len() <= 1 {
        return Ok(());
    }

    if uses_tls {
        let message = "with TLS, gRPC clients need a single DNS name for all replicas";
        let hint = "specify a name that resolves to every replica and appears in their certificates, \
             such as --servers trimtab:7080";
        return Err(CliError::new(ErrorReason::Rejected, message).hint(hint));
    }

    context.output.warn(
        "gRPC for Go and Java doesn't support multiple addresses and will fail every request \
         with this file. For those clients, use one DNS name for all replicas: --servers \
         NAME:PORT",
    );
    Ok(())
}

/// Writes the bootstrap to `out` or stdout. It's always JSON, regardless of `--output`.
fn write_bootstrap(
    bootstrap: &serde_json::Value,
    out: Option<&Path>,
    context: &Context,
) -> Result<(), CliError> {
    let text = format!("{bootstrap:#}\n");
    let Some(path) = out else {
        return context.output.text(&text);
    };
    std::fs::write(path, text).map_err(|error| {
        CliError::new(
            ErrorReason::Failed,
            format!("failed to write {}: {error}", path.display()),
        )
    })
}

/// Returns the bootstrap for an application started by `trimtab run`.
///
/// The local relay handles TLS to the registry, so the bootstrap only configures TLS to instances.
pub(crate) fn bootstrap_for_relay(
    global: &GlobalArgs,
    relay: SocketAddr,
    id: &str,
    zone: &str,
    part_of: &str,
) -> Result<serde_json::Value, CliError> {
    let node = Node {
        id: id.to_owned(),
        zone,
    };
    let target = format!("dns:///{relay}");
    let tls = TlsFiles::from_flags(global, None)?;
    let client_tls = ClientTls {
        to_registry: None,
        to_instances: tls.as_ref(),
    };

    let mut bootstrap = grpc::bootstrap(&node, &target, client_tls);
    bootstrap["node"]["metadata"]["trimtab"]["part_of"] = part_of.into();
    Ok(bootstrap)
}

/// Returns an Envoy `Address` for `host` and `port`.
fn socket_address(host: &str, port: u16) -> serde_json::Value {
    serde_json::json!({ "socket_address": { "address": host, "port_value": port } })
}

fn is_ip(host: &str) -> bool {
    host.parse::<IpAddr>().is_ok()
}
