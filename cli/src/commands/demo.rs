//! `trimtab demo`: runs a small shop on this machine, and ships good and bad releases of it.
//!
//! [`scenario`] is the demo. Replicas, servers and callers are processes that [`processes`] starts:
//! this program, as `serve`, `demo server` and `demo caller`.

mod caller;
mod catalog;
mod faults;
mod playground;
mod processes;
mod requests;
mod scenario;
mod screen;
mod server;
mod stdin;

use std::time::Duration;

use clap::{Args, Subcommand};

use self::processes::Processes;
use self::requests::SharedRequests;
use self::scenario::{Report, Scenario};
use self::screen::Screen;
use crate::args::GlobalArgs;
use crate::error::{CliError, ErrorReason};
use crate::output::Output;
use crate::signals::shutdown_requested;

pub(crate) const EXAMPLES: &str = "\
Starts a registry and a shop of three services on this machine, and tells one story in about two
minutes. A good release ships. A release whose responses lack a field goes back. A fault in the
deepest service is traced to its release. A replica of the registry dies, and no call fails.

It first prints the address of the console, where you can watch all this. Ctrl-C ends it at any
time, and no process or file remains. The exit code is 0 only if the story went as told.

Examples:
  trimtab demo
  trimtab demo --tls             with certificates for all processes
  trimtab demo --keep-running    keep the shop running, to try commands on it";

/// The services of the shop. Each calls the next one.
const FRONTEND: &str = "frontend";
const CART: &str = "cart";
const CATALOG: &str = "catalog";

/// The time between two events of the story.
const PAUSE: Duration = Duration::from_secs(5);
const PAUSE_FAST: Duration = Duration::from_secs(1);

/// The default number of calls per second. It is low, because each call passes three services, and
/// a debug build must manage that on one core.
const RATE: u32 = 120;

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct DemoArgs {
    /// Make no pauses for a reader
    #[arg(long, hide = true)]
    fast: bool,

    /// Start everything and keep it running until Ctrl-C, to try commands
    #[arg(long, conflicts_with = "fast")]
    keep_running: bool,

    /// Calls per second of all callers
    #[arg(long, value_name = "N", default_value_t = RATE, value_parser = clap::value_parser!(u32).range(4..=100_000))]
    requests_per_second: u32,

    #[command(subcommand)]
    component: Option<Component>,
}

/// The programs that the demo starts. They also run alone.
#[derive(Debug, Subcommand)]
enum Component {
    /// Run instances of a release, with planted faults
    #[command(after_help = server::EXAMPLES)]
    Server(server::ServerArgs),
    /// Call a service of demo servers at a steady rate
    #[command(after_help = caller::EXAMPLES)]
    Caller(caller::CallerArgs),
}

pub(crate) async fn run(
    args: &DemoArgs,
    global: &GlobalArgs,
    output: Output,
) -> Result<(), CliError> {
    match &args.component {
        Some(Component::Server(args)) => return server::run(args, global).await,
        Some(Component::Caller(args)) => return caller::run(args, global).await,
        None => {}
    }

    let stopped = shutdown_requested()?;
    let has_tls = global.generates_certificates();
    let mut processes = Processes::new(has_tls)?;

    let interrupted = "stopped on request; nothing is left running or behind";
    let demo_result = tokio::select! {
        result = args.show(&mut processes, output) => result,
        () = stopped => if args.keep_running {
            Ok(None)
        } else {
            Err(CliError::new(ErrorReason::Failed, interrupted))
        },
    };

    // The processes are ended even after an error. If both fail, the error of the demo is shown.
    let cleanup_result = processes.shutdown().await;
    let report = demo_result?;
    cleanup_result?;

    let Some(report) = report else {
        return Ok(());
    };
    output.result(&report, Report::text)?;
    if report.passed {
        Ok(())
    } else {
        Err(CliError::new(
            ErrorReason::DemoFailed,
            "the story did not go as told",
        ))
    }
}

impl DemoArgs {
    async fn show(
        &self,
        processes: &mut Processes,
        output: Output,
    ) -> Result<Option<Report>, CliError> {
        if self.keep_running {
            playground::run(self.requests_per_second, processes, output).await?;
            return Ok(None);
        }

        let requests = SharedRequests::default();
        let screen = Screen::open(requests.clone());
        let pause = if self.fast { PAUSE_FAST } else { PAUSE };
        let scenario = Scenario {
            processes,
            screen: &screen,
            requests,
            pause,
        };
        scenario.run(self.requests_per_second).await.map(Some)
    }
}
