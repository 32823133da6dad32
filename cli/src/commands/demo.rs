//! `trimtab demo`: runs a sample shop locally and rolls out good and bad releases.
//!
//! [`scenario`] scripts the demo, and [`processes`] spawns its replicas, servers and callers by
//! re-executing this binary as `serve`, `demo server` and `demo caller`. Callers print one JSON
//! line per request, which [`requests`] counts and [`screen`] displays.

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
Starts a local registry and a sample shop with three services, then runs four scenarios in about two
minutes: a good release is rolled out, a release with a missing response field is rolled back, a
cascading failure is traced to its cause, and the registry loses a replica without failing a
request.

You can follow along in the web console, whose URL is printed first. Press Ctrl-C at any time to
stop all processes and delete their files. The exit code is 0 only if every scenario passes.

Examples:
  trimtab demo
  trimtab demo --tls             generate a certificate for every process
  trimtab demo --keep-running    keep the shop running so you can try commands";

/// The shop's entry point. It calls the cart, which calls the catalog.
const FRONTEND: &str = "frontend";
const CART: &str = "cart";
const CATALOG: &str = "catalog";

/// Pause between events, to give the viewer time to read.
const PAUSE: Duration = Duration::from_secs(5);
const PAUSE_FAST: Duration = Duration::from_secs(1);

/// Default requests per second. Kept low so that a debug build can pass every request through three
/// services on a single core.
const REQUEST_RATE_DEFAULT: u32 = 120;

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct DemoArgs {
    /// Shorten the pauses between events
    #[arg(long, hide = true)]
    fast: bool,

    /// Skip the scenarios and keep the shop running until Ctrl-C, so you can try commands
    #[arg(long, conflicts_with = "fast")]
    keep_running: bool,

    /// Total request rate across all callers
    #[arg(long, value_name = "N", default_value_t = REQUEST_RATE_DEFAULT, value_parser = clap::value_parser!(u32).range(4..=100_000))]
    requests_per_second: u32,

    #[command(subcommand)]
    component: Option<Component>,
}

/// The demo's child processes, which can also be run standalone.
#[derive(Debug, Subcommand)]
enum Component {
    /// Run demo instances, with optional fault injection
    #[command(after_help = server::EXAMPLES)]
    Server(server::ServerArgs),
    /// Send requests to a demo service at a steady rate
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

    let interrupted = "demo interrupted; all processes and files have been cleaned up";
    let demo_result = tokio::select! {
        result = args.show(&mut processes, output) => result,
        () = stopped => if args.keep_running {
            Ok(None)
        } else {
            Err(CliError::new(ErrorReason::Failed, interrupted))
        },
    };

    // Clean up even if the demo failed. The demo's error takes precedence over a cleanup error.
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
            "the demo did not go as expected",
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
