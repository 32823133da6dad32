//! `trimtab serve`: runs a registry replica.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};

use clap::Args;
use serde::Serialize;
use tokio::sync::mpsc;
use trimtab_server::config::{Config, ServeArgs};
use trimtab_server::node::{Node, NodeFailure};

use crate::args::GlobalArgs;
use crate::error::{CliError, ErrorReason};
use crate::logging::{self, LogFormat};
use crate::output::{Output, queue};
use crate::signals::{replica_shutdown_requested, stdin_lines};

pub(crate) const EXAMPLES: &str = "\
By default, runs a single replica on the loopback interface. With --peers, the replicas form a
cluster once they are all running. With --join, the replica waits for `trimtab cluster add`.

The command prints one line to stdout when the replica is ready. Logs go to stderr, and you can
filter them by setting TRIMTAB_LOG to a value such as info or trimtab_server=debug.

Examples:
  trimtab serve
  trimtab serve --config /etc/trimtab.toml
  trimtab serve --id 1 --peers 1=127.0.0.1:7071,2=127.0.0.1:7072,3=127.0.0.1:7073
  trimtab serve --xds 127.0.0.1:7080 --dns 127.0.0.1:7053 --http 127.0.0.1:7090
  trimtab serve --eureka 127.0.0.1:8761
  trimtab serve --id 4 --listen 127.0.0.1:7074 --join 127.0.0.1:7071,127.0.0.1:7072
  trimtab serve --listen 10.0.0.1:7070 --tls certs/replica-1    serve remote clients over TLS";

/// Log filter used when `TRIMTAB_LOG` is unset.
const LOG_DEFAULT: &str = "warn,trimtab_server=info,trimtab_tls=info";

#[derive(Debug, Args)]
#[command(mut_args(|arg| arg.hide_env_values(true)))]
pub(crate) struct ServeCommand {
    #[command(flatten)]
    settings: ServeArgs,

    /// Log format
    #[arg(
        long,
        env = "TRIMTAB_LOG_FORMAT",
        value_enum,
        default_value_t = LogFormat::Text
    )]
    log_format: LogFormat,

    /// Exit when stdin closes, so that the replica doesn't outlive its parent process
    #[arg(long, hide = true)]
    until_stdin_closes: bool,
}

/// Printed once the replica is ready to serve.
#[derive(Debug, Serialize)]
struct Ready {
    replica: u64,
    address: String,
    data_dir: String,
    /// This and the following addresses are only set if their listener is enabled.
    #[serde(skip_serializing_if = "Option::is_none")]
    xds: Option<SocketAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dns: Option<SocketAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    eureka: Option<SocketAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    http: Option<SocketAddr>,
}

/// Why a replica stopped, if not because of an error.
#[derive(Debug, Clone, Copy)]
enum StopReason {
    ShutdownRequested,
    /// The replica abandoned a newly created cluster, and must restart to rejoin an older one.
    MustRejoin,
}

pub(crate) async fn run(
    command: &ServeCommand,
    global: &GlobalArgs,
    output: Output,
) -> Result<(), CliError> {
    logging::start(LOG_DEFAULT, command.log_format)?;

    let invalid = |error: &dyn std::error::Error| {
        CliError::new(ErrorReason::InvalidArgument, format_with_causes(error))
    };
    let settings = ServeArgs {
        tls: global.tls_dir().map(Into::into),
        ..command.settings.clone()
    };
    let mut config = settings.resolve().map_err(|error| invalid(&error))?;
    config.dropped_log_lines = queue::dropped_lines();

    let mut stdin = command.until_stdin_closes.then(stdin_lines);
    let stop_signal = replica_shutdown_requested()?;
    let mut stop = pin!(async {
        tokio::select! {
            () = stop_signal => Ok(()),
            () = wait_for_stdin_close(&mut stdin) => Ok(()),
        }
    });

    loop {
        match run_replica(config.clone(), stop.as_mut(), output).await? {
            StopReason::ShutdownRequested => return Ok(()),
            StopReason::MustRejoin => {}
        }
    }
}

/// Runs a replica until it stops.
async fn run_replica(
    config: Config,
    mut stop: Pin<&mut impl Future<Output = io::Result<()>>>,
    output: Output,
) -> Result<StopReason, CliError> {
    let failed = |error: &dyn std::error::Error| {
        CliError::new(ErrorReason::Failed, format_with_causes(error))
    };
    let replica = config.id.0;
    let data_dir = config.data_dir.display().to_string();

    // With an empty data directory, startup may block waiting for peers, so it must be
    // interruptible.
    let node = tokio::select! {
        started = Node::start(config) => started.map_err(|error| failed(&error))?,
        stopped = stop.as_mut() => {
            stopped?;
            return Ok(StopReason::ShutdownRequested);
        }
    };

    let listeners = node.listeners();
    let ready = Ready {
        replica,
        address: node.address().to_string(),
        data_dir,
        xds: listeners.xds,
        dns: listeners.dns,
        eureka: listeners.eureka,
        http: listeners.http,
    };

    let stop_reason = tokio::select! {
        result = serve(&node, &ready, output) => result.map(|never| match never {}),
        () = node.must_rejoin() => Ok(StopReason::MustRejoin),
        stopped = stop => stopped.map(|()| StopReason::ShutdownRequested).map_err(CliError::from),
    };
    node.shutdown().await;
    stop_reason
}

/// Announces when the replica is ready, then waits. Only returns if the replica fails.
async fn serve(node: &Node, ready: &Ready, output: Output) -> Result<Infallible, CliError> {
    let fatal = |error: NodeFailure| CliError::new(ErrorReason::Failed, error.to_string());
    node.ready().await.map_err(fatal)?;

    output.line(ready, |ready| {
        let addresses = [
            ("xDS", ready.xds),
            ("DNS", ready.dns),
            ("Eureka", ready.eureka),
            ("HTTP", ready.http),
        ];
        let listeners = addresses.map(|(name, address)| match address {
            Some(address) => format!(", {name} on {address}"),
            None => String::new(),
        });
        format!(
            "trimtab replica {} ready on {}{}, data in {}\n",
            ready.replica,
            ready.address,
            listeners.concat(),
            ready.data_dir
        )
    })?;

    Err(fatal(node.failed().await))
}

/// Resolves when stdin closes. Never resolves without `--until-stdin-closes`.
async fn wait_for_stdin_close(stdin: &mut Option<mpsc::Receiver<String>>) {
    match stdin {
        Some(lines) => while lines.recv().await.is_some() {},
        None => std::future::pending().await,
    }
}

/// Formats an error and its causes as one line.
fn format_with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let cause_text = error.to_string();
        // Some errors already include their cause in their own text.
        if !text.contains(&cause_text) {
            text.push_str(": ");
            text.push_str(&cause_text);
        }
        cause = error.source();
    }
    text
}
