//! Benchmarks of Trimtab, alone and in comparison with etcd.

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

/// Measures Trimtab, beside etcd and by itself.
#[derive(Debug, Parser)]
#[command(name = "trimtab-bench", max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run workloads with Trimtab, etcd and a server that does nothing, and judge the bounds
    #[command(after_help = compare::EXAMPLES)]
    Compare(CompareArgs),
    /// Serve Trimtab's API and do nothing
    #[command(hide = true)]
    Null(NullArgs),
}

#[tokio::main]
async fn main() -> ExitCode {
    let cli = Cli::parse();
    // When `run` is dropped, it kills its servers and removes their data.
    let ran = tokio::select! {
        ran = run(&cli.command) => ran,
        ended = wait_for_signal() => ended,
    };
    match ran {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            log(&format!("trimtab-bench: {error}"));
            ExitCode::FAILURE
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
    let signal = |kind| signal(kind).map_err(Error::io("waiting for signals"));
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    Err(Error::Other("ended by a signal".to_owned()))
}
