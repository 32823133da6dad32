//! `trimtab demo --stay`: a registry, instances and callers to try commands on.

use std::path::PathBuf;

use serde::Serialize;
use trimtab_tls::Role;

use super::calls::ClientCalls;
use super::processes::Processes;
use super::screen::Screen;
use super::{CATALOG, FRONTEND};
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
    screen.headline("starting a registry, a shop and its callers");

    let console = processes.start_replicas().await?;
    processes.start_shop().await?;
    processes.start_servers(CATALOG, "v2", &[]).await?;
    processes
        .start_servers(CATALOG, "v3", &["--fail", "20%"])
        .await?;

    // The screen shows the calls that go to the catalog directly.
    processes
        .start_callers(FRONTEND, calls_per_second / 4, &ClientCalls::default())
        .await?;
    processes
        .start_callers(CATALOG, calls_per_second - calls_per_second / 4, &calls)
        .await?;
    drop(screen);

    let program = std::env::current_exe()?;
    let directory = program.parent().unwrap_or(&program);
    let playground = Playground {
        service: CATALOG,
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
        let tls = self
            .tls
            .as_ref()
            .map(|directory| format!("\n  export TRIMTAB_TLS={}", directory.display()));
        format!(
            "\nIn a browser:
  {}

In another terminal:
  export PATH=\"{}:$PATH\"
  export TRIMTAB_ENDPOINTS={}{}
  trimtab status catalog              v1 has all calls, v2 and v3 have none
  trimtab rollout start catalog v3    fails a fifth of its calls, and is rolled back
  trimtab rollout start catalog v2 --step-time 5s --bake 20s
  trimtab rollback catalog            takes v2 back by hand
  trimtab history catalog

Ctrl-C here ends everything and removes its files.
",
            self.console,
            self.program_directory,
            self.endpoints,
            tls.unwrap_or_default()
        )
    }
}
