//! Benchmarks Trimtab on its own and against etcd.
//!
//! `compare` runs each of the `workloads` against the `backends` it supports, using fresh servers
//! for every run. Measurements are collected in `results`, checked against `bounds` and printed by
//! `report`. See docs/internals/performance.md for the methodology.

mod backends;
mod background_load;
mod bounds;
mod caller_runtime;
mod closed_loop;
mod compare;
mod counting_channel;
mod error;
mod fixtures;
mod host_info;
mod process;
mod release_binary;
mod report;
mod results;
mod server_args;
mod watchers;
mod workloads;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use tokio::signal::unix::{SignalKind, signal};

use crate::backends::null::{self, NullArgs};
use crate::compare::{CompareArgs, log};
use crate::error::{Error, Result};

/// The exit code for an inconclusive run, from `sysexits.h`. The acceptance suites use it too.
const EX_TEMPFAIL: u8 = 75;

/// Benchmark Trimtab on its own and against etcd
#[derive(Debug, Parser)]
#[command(name = "trimtab-bench", max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run workloads against Trimtab, etcd and a no-op server, and evaluate performance bounds
    #[command(after_help = compare::EXAMPLES)]
    Compare(CompareArgs),
    /// Serve Trimtab's API with canned responses
    #[command(hide = true)]
    Null(NullArgs),
}

#[tokio::main]
async fn main() -> ExitCode {
    let cli = Cli::parse();
    // On a signal, dropping the `run` future kills the servers and deletes their data.
    let result = tokio::select! {
        result = run(&cli.command) => result,
        result = wait_for_signal() => result,
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            log(&format!("trimtab-bench: {error}"));
            match error {
                Error::Inconclusive(_) => ExitCode::from(EX_TEMPFAIL),
                _ => ExitCode::FAILURE,
            }
        }
    }
}

async fn run(command: &Command) -> Result<()> {
    match command {
        Command::Compare(args) => compare::run(args).await,
        Command::Null(args) => null::serve(args).await,
    }
}

async fn wait_for_signal() -> Result<()> {
    let signal = |kind| signal(kind).map_err(Error::io("install a signal handler"));
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    Err(Error::Other("interrupted by a signal".to_owned()))
}
