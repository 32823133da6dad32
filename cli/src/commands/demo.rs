//! `trimtab demo`: ships a good release and refuses a bad one under load, on this machine.
//!
//! [`release`] is the demo. It consists of the steps in [`scenario`]. Replicas,
//! servers and callers are processes that [`processes`] starts: this program, as `serve`,
//! `demo server` and `demo caller`. [`report`] evaluates the calls that the callers print.

mod binomial_test;
mod caller;
mod calls;
mod catalog;
mod faults;
mod playground;
mod processes;
mod release;
mod report;
mod rollout;
mod scenario;
mod screen;
mod server;
mod stdin;

use std::time::Duration;

use clap::{Args, Subcommand};

use self::calls::ClientCalls;
use self::processes::Processes;
use self::scenario::Scenario;
use self::screen::Screen;
use crate::args::GlobalArgs;
use crate::error::{CliError, ExitCode};
use crate::output::Output;
use crate::signals::asked_to_stop;

pub(crate) const EXAMPLES: &str = "\
Starts three replicas, some releases of a small service, and callers, all on loopback. One rollout
ships a good release, and another takes a broken one back. Then the leader is killed. It first
prints the address of the console, where you can watch this. It takes less than two minutes and ends
with a table. The exit code is 0 only if every check passed. Ctrl-C ends it at any time. Afterwards
no process and no file remains.

Examples:
  trimtab demo
  trimtab demo --fast
  trimtab demo --calls-per-second 1000
  trimtab demo --tls                          with certificates for all processes
  trimtab demo --stay                         a registry, instances and callers for your tests
  trimtab demo --output json | jq .checks";

/// The service that is called.
const SERVICE: &str = "catalog";
/// The release that runs at first.
const OLD: &str = "v1";
/// The release that replaces it.
const NEW: &str = "v2";
/// The release that is slow and fails a fifth of its calls.
const BROKEN: &str = "v3";

/// The number of instances of each release.
const INSTANCES: usize = 4;

/// The time for which each route is measured.
const PHASE: Duration = Duration::from_secs(5);
const PHASE_FAST: Duration = Duration::from_secs(1);

/// The number of calls a second.
const RATE: u32 = 600;
/// Low, because the machine is also used for other work.
const RATE_STAY: u32 = 200;

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct DemoArgs {
    /// Take a third of the time, with rollouts of one step: for tests
    #[arg(long)]
    fast: bool,

    /// Start everything and keep it running until Ctrl-C, to try commands
    #[arg(long, conflicts_with = "fast")]
    stay: bool,

    /// Calls per second of all callers [default: 600, with --stay 200]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(4..=100_000))]
    calls_per_second: Option<u32>,

    #[command(subcommand)]
    part: Option<Part>,
}

/// The programs that the demo starts. They also run alone.
#[derive(Debug, Subcommand)]
enum Part {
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
    match &args.part {
        Some(Part::Server(args)) => return server::run(args, global).await,
        Some(Part::Caller(args)) => return caller::run(args, global).await,
        None => {}
    }
    let stopped = asked_to_stop()?;
    let has_tls = global.makes_certificates();
    let mut processes = Processes::new(has_tls)?;
    let interrupted = "stopped on request; nothing is left running or behind";
    let shown = tokio::select! {
        shown = args.show(&mut processes, output) => shown,
        () = stopped => if args.stay {
            Ok(None)
        } else {
            Err(CliError::new(ExitCode::Failed, interrupted))
        },
    };
    let cleared = processes.clear().await;
    let report = shown?;
    cleared?;
    let Some(report) = report else {
        return Ok(());
    };
    output.result(&report, |report| report.table())?;
    if report.passed() {
        Ok(())
    } else {
        Err(CliError::new(
            ExitCode::DemoFailed,
            "a check failed; the table says which",
        ))
    }
}

impl DemoArgs {
    async fn show(
        &self,
        processes: &mut Processes,
        output: Output,
    ) -> Result<Option<report::Report>, CliError> {
        let rate = |default| self.calls_per_second.unwrap_or(default);
        if self.stay {
            playground::stay(rate(RATE_STAY), processes, output).await?;
            return Ok(None);
        }
        let calls = ClientCalls::default();
        let screen = Screen::open(calls.clone());
        let phase = if self.fast { PHASE_FAST } else { PHASE };
        let scenario = Scenario::new(processes, &screen, calls, phase, rate(RATE));
        release::run(scenario).await.map(Some)
    }
}
