//! `trimtab demo --stay`: a registry, instances and callers to try commands on.

use std::path::PathBuf;

use serde::Serialize;
use trimtab_tls::Role;

use super::calls::ClientCalls;
use super::processes::Processes;
use super::screen::Screen;
use super::{BROKEN, INSTANCES, NEW, OLD, SERVICE};
use crate::error::CliError;
use crate::output::Output;

/// The data that a user needs to try commands.
#[derive(Debug, Serialize)]
struct Playground {
    service: &'static str,
    /// The address of the console, with its token.
    console: String,
    endpoints: String,
    /// The directory with the certificate of an operator. `None`: without TLS.
    tls: Option<PathBuf>,
    /// The directory of this program, for PATH.
    program_directory: String,
}

/// Starts everything and prints how to use it. Then it shows the calls until it is dropped.
pub(super) async fn stay(
    calls_per_second: u32,
    processes: &mut Processes,
    output: Output,
) -> Result<(), CliError> {
    let calls = ClientCalls::default();
    let screen = Screen::open(calls.clone());
    screen.headline("starting three replicas, three releases and callers");
    let console = processes.start_replicas().await?;
    for release in [OLD, NEW, BROKEN] {
        processes.start_servers(release, INSTANCES).await?;
    }
    processes.start_callers(calls_per_second, &calls).await?;
    drop(screen);
    let program = std::env::current_exe()?;
    let directory = program.parent().unwrap_or(&program);
    let playground = Playground {
        service: SERVICE,
        console,
        endpoints: processes.endpoints(),
        tls: processes.certificate(&Role::Operator("demo".into()))?,
        program_directory: directory.to_string_lossy().into_owned(),
    };
    output.line(&playground, Playground::guide)?;
    // Shows which release gets the calls, until Ctrl-C.
    let _calls = Screen::open(calls);
    std::future::pending().await
}

impl Playground {
    fn guide(&self) -> String {
        let tls = self.tls.as_ref();
        let tls = tls.map(|directory| format!("\n  export TRIMTAB_TLS={}", directory.display()));
        format!(
            "\nIn a browser:
  {}

In another terminal:
  export PATH=\"{}:$PATH\"
  export TRIMTAB_ENDPOINTS={}{}
  trimtab status {SERVICE}              {OLD} has all calls, {NEW} and {BROKEN} have none
  trimtab rollout start {SERVICE} {BROKEN}    fails a fifth of its calls, and is rolled back
  trimtab rollout start {SERVICE} {NEW} --step-time 5s --bake 20s
  trimtab rollback {SERVICE}            takes {NEW} back by hand
  trimtab history {SERVICE}

Ctrl-C here ends everything and removes its files.
",
            self.console,
            self.program_directory,
            self.endpoints,
            tls.unwrap_or_default()
        )
    }
}
