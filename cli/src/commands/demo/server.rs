//! `trimtab demo server`: runs and registers demo instances, and drains them on shutdown.

use std::io::{self, Write};
use std::net::SocketAddr;

use clap::Args;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use trimtab_client::Client;
use trimtab_proto::demo::v1::catalog_client::CatalogClient;

use super::catalog::{HandlerOptions, Instance};
use super::faults::Faults;
use super::stdin::PipedLines;
use crate::args::GlobalArgs;
use crate::error::{CliError, ErrorReason};
use crate::signals::shutdown_requested;

pub(super) const EXAMPLES: &str = "\
Serves trimtab.demo.v1.Catalog over gRPC and / over HTTP. The server drains and exits on Ctrl-C or
when its group is torn down.

If stdin is a pipe, you can replace the injected faults by writing a line such as `--fail 20%`, or
clear them with an empty line. The server exits immediately when the pipe closes.

Examples:
  trimtab demo server catalog v41 old --instances 3 --latency 20ms
  trimtab demo server catalog v42 new --instances 3 --latency 20ms --fail 2%
  trimtab demo server catalog v43 next --instances 3 --latency 20ms --slow 1.5 --hang 1%";

#[derive(Debug, Clone, Args)]
pub(super) struct ServerArgs {
    /// Service name
    service: String,

    /// Group (release) name
    group: String,

    /// Instance ID
    id: String,

    /// Number of instances to run, each on its own port and named ID-1, ID-2, ...
    #[arg(
        long,
        value_name = "N",
        conflicts_with = "listen",
        value_parser = clap::value_parser!(u32).range(1..=100)
    )]
    instances: Option<u32>,

    /// Address to listen on
    #[arg(long, default_value = "127.0.0.1:0", value_name = "IP:PORT")]
    listen: SocketAddr,

    /// Call this demo service on every request, and fail if it fails
    #[arg(long, value_name = "SERVICE", conflicts_with = "no_register")]
    calls: Option<String>,

    /// Zone to register in
    #[arg(long)]
    zone: Option<String>,

    /// Relative weight within the group
    #[arg(long, hide = true, default_value_t = 100)]
    capacity: u32,

    /// Don't register, and exit without draining, like many servers that run in Pods
    #[arg(long, conflicts_with = "zone")]
    no_register: bool,

    #[command(flatten)]
    handling: HandlerOptions,

    #[command(flatten)]
    faults: Faults,
}

pub(super) async fn run(args: &ServerArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let mut stop_signal = std::pin::pin!(shutdown_requested()?);
    let mut stdin = PipedLines::from_stdin();

    let mut builder = Client::builder()
        .name(&args.id)
        .part_of(&args.service, &args.group);
    if let Some(zone) = &args.zone {
        builder = builder.zone(zone);
    }
    let client = if args.no_register {
        None
    } else {
        Some(global.build_client(builder)?)
    };
    let dependency = match (&client, &args.calls) {
        (Some(client), Some(service)) => {
            Some(CatalogClient::new(client.service(service).connect_lazy()?))
        }
        _ => None,
    };

    let faults = watch::Sender::new(args.faults);
    let stopping = CancellationToken::new();
    let ids = match args.instances {
        Some(count) => (1..=count).map(|n| format!("{}-{n}", args.id)).collect(),
        None => vec![args.id.clone()],
    };

    let mut tasks = JoinSet::new();
    for id in ids {
        let instance = Instance::new(
            &args.group,
            &id,
            args.handling,
            faults.subscribe(),
            dependency.clone(),
        )?;
        let args = ServerArgs { id, ..args.clone() };
        let stopping = stopping.clone();
        match client.clone() {
            Some(client) => tasks.spawn(serve(instance, args, client, stopping)),
            None => tasks.spawn(serve_unregistered(instance, args, stopping)),
        };
    }

    loop {
        tokio::select! {
            result = tasks.join_next() => match result {
                Some(result) => result.map_err(failure_error)??,
                None => return Ok(()),
            },
            () = &mut stop_signal, if !stopping.is_cancelled() => stopping.cancel(),
            line = stdin.next() => {
                let line = line.ok_or_else(|| failure_error("stdin was closed"))?;
                faults.send_replace(line.parse().map_err(failure_error)?);
            }
        }
    }
}

/// Runs one instance until `stopping` is canceled or its group is torn down.
async fn serve(
    instance: Instance,
    args: ServerArgs,
    client: Client,
    stopping: CancellationToken,
) -> Result<(), CliError> {
    let server = Server::builder()
        .accept_http1(true)
        .add_routes(instance.into_routes());

    let bound_instance = client
        .instance(args.service)
        .group(args.group)
        .id(&args.id)
        .capacity(args.capacity)
        .shutdown_on(stopping.cancelled_owned())
        .bind(args.listen)
        .await?;

    // A script may shift traffic to the group as soon as it sees this instance's output line, so
    // wait until the instance is registered before printing.
    let address = bound_instance.local_addr();
    let registered = bound_instance.registered();
    let printing = async {
        if registered.await {
            writeln!(io::stdout(), "{} is registered at {address}", args.id)?;
        }
        io::Result::Ok(())
    };

    let serving =
        bound_instance.serve(|incoming, stop| server.serve_with_incoming_shutdown(incoming, stop));
    let (served, printed) = tokio::join!(serving, printing);
    served?;
    Ok(printed?)
}

/// Simulates a server that is unaware of Trimtab. In-flight requests fail when `stopping` is
/// canceled.
async fn serve_unregistered(
    instance: Instance,
    args: ServerArgs,
    stopping: CancellationToken,
) -> Result<(), CliError> {
    let listener = TcpListener::bind(args.listen).await?;
    let address = listener.local_addr()?;
    writeln!(io::stdout(), "{} is listening on {address}", args.id)?;

    let server = Server::builder()
        .accept_http1(true)
        .add_routes(instance.into_routes())
        .serve_with_incoming(TcpIncoming::from(listener).with_nodelay(Some(true)));
    let result = stopping.run_until_cancelled(server).await;
    result.unwrap_or(Ok(())).map_err(failure_error)
}

fn failure_error(error: impl std::fmt::Display) -> CliError {
    CliError::new(ErrorReason::Failed, error.to_string())
}
