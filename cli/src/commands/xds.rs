//! `trimtab xds`: prints the configuration with which gRPC's own clients and Envoy follow the
//! registry.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand, ValueEnum};

use self::envoy::EnvoyArgs;
use self::servers::Servers;
use self::tls::TlsFiles;
use crate::actor;
use crate::args::GlobalArgs;
use crate::context::Context;
use crate::error::{CliError, ErrorReason};

mod envoy;
mod grpc;
mod servers;
mod tls;

pub(crate) const EXAMPLES: &str = "\
gRPC clients in Python, Go, Java, Node, C++, Ruby and PHP follow the same weights as the Trimtab
client. They need this file, and the target xds:///SERVICE. Envoy follows the same weights too. The
replicas must run with `trimtab serve --xds IP:PORT`.

The file has the addresses of all replicas. Clients in Go and Java accept only one address: give
them one name for all replicas with --servers. With --tls, all gRPC clients need one name, which
the certificate of each replica must have. Those of `trimtab cert` have the name trimtab.

Examples:
  trimtab xds bootstrap > bootstrap.json
  GRPC_XDS_BOOTSTRAP=bootstrap.json python3 caller.py     its target: xds:///catalog
  trimtab xds bootstrap --servers registry.example:7080    for Go and Java
  trimtab xds bootstrap --tls /etc/catalog/tls --servers trimtab:7080
  trimtab xds bootstrap --for envoy --listen 127.0.0.1:8080 catalog > envoy.json
  trimtab xds bootstrap --for envoy --listen 0.0.0.0:80 --sticky-cookie release catalog
  envoy --config-path envoy.json";

#[derive(Debug, Args)]
pub(crate) struct XdsArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Print the configuration file for a client
    Bootstrap(BootstrapArgs),
}

#[derive(Debug, Args)]
struct BootstrapArgs {
    /// The services that Envoy calls [default: all]. gRPC clients need no list
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// The program that reads the file
    #[arg(long = "for", value_enum, default_value_t = ClientKind::Grpc)]
    reader: ClientKind,
    /// The xDS addresses of the replicas, or one name for all of them [default: the replicas are
    /// asked]
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
    servers: Vec<String>,
    /// The name of this client in `trimtab status` [default: this machine's name]
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Its own service and release, by which alarms find the cause of a failure [default: the
    /// service of its certificate]
    #[arg(long, value_name = "SERVICE[/GROUP]", value_parser = part_of)]
    part_of: Option<String>,
    /// The zone it runs in
    #[arg(long, value_name = "ZONE", default_value = "")]
    zone: String,
    /// Write the configuration to this file [default: stdout]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    #[command(flatten)]
    envoy: EnvoyArgs,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
enum ClientKind {
    // Not doc comments, because they would double the length of the help.
    Grpc,
    Envoy,
}

/// The identity of the client.
struct Node<'a> {
    id: String,
    zone: &'a str,
}

/// Validates `--part-of`, because the registry would ignore a value that is not valid.
fn part_of(text: &str) -> Result<String, &'static str> {
    let is_name = |name: &str| {
        let punctuation = ['.', '_', '-'];
        (1..=63).contains(&name.len())
            && name.trim_matches(punctuation) == name
            && name.chars().all(|character| {
                character.is_ascii_alphanumeric() || punctuation.contains(&character)
            })
    };

    let service = text.split('/').next().unwrap_or_default();
    if !text.splitn(2, '/').all(is_name) {
        Err(
            "each name must be 1 to 63 of [A-Za-z0-9._-], starting and ending with a letter or digit",
        )
    } else if service.contains(|character: char| character == '.' || character.is_ascii_uppercase())
    {
        Err("the service must be in lower case, without a dot")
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
        let message = "--listen and the other options for Envoy do not apply to gRPC clients";
        return Err(CliError::new(ErrorReason::InvalidArgument, message).hint("add --for envoy"));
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
            grpc::bootstrap(&node, &servers.target().await?, tls.as_ref(), tls.as_ref())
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
            context.output.note(&format!("call it as xds:///{service}"));
        }
    }

    write_bootstrap(&bootstrap, args.out.as_deref(), context)
}

/// Checks that gRPC clients can use `servers`. With TLS, no client accepts several addresses, so
/// they are refused. Without TLS, only some clients fail, so there is a warning.
fn check_grpc_servers(
    servers: &Servers,
    uses_tls: bool,
    context: &Context,
) -> Result<(), CliError> {
    if servers.0.len() <= 1 {
        return Ok(());
    }

    if uses_tls {
        let message = "with TLS, gRPC clients accept only one name for all replicas";
        let hint = "name it, for example --servers trimtab:7080. In DNS it needs the addresses of all replicas, and \
                    in their certificates it must be a host";
        return Err(CliError::new(ErrorReason::Rejected, message).hint(hint));
    }

    context.output.warn(
        "gRPC in Go and Java cannot use several addresses, and fails all calls with this file. \
         For them, give one name for all replicas: --servers NAME:PORT",
    );
    Ok(())
}

/// Writes the bootstrap to the file `out`, or to stdout. The clients read JSON, so the text is JSON
/// whatever `--output` says.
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
            format!("cannot write {}: {error}", path.display()),
        )
    })
}

/// Returns the bootstrap for a program that `trimtab run` starts. The program reaches the registry
/// through a local relay, which adds TLS. So the bootstrap has TLS only for the calls to services.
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
    let mut bootstrap = grpc::bootstrap(&node, &target, None, tls.as_ref());
    bootstrap["node"]["metadata"]["trimtab"]["part_of"] = part_of.into();
    Ok(bootstrap)
}

/// An address in the format of Envoy.
fn socket_address(host: &str, port: u16) -> serde_json::Value {
    serde_json::json!({ "socket_address": { "address": host, "port_value": port } })
}

fn is_ip(host: &str) -> bool {
    host.parse::<IpAddr>().is_ok()
}
