//! `trimtab demo --keep-running`: a local sandbox for trying out commands.

use std::path::PathBuf;

use serde::Serialize;
use trimtab_tls::Role;

use super::processes::Processes;
use super::requests::SharedRequests;
use super::screen::Screen;
use super::{CATALOG, FRONTEND};
use crate::error::CliError;
use crate::output::Output;

/// One in this many requests goes to the frontend, and the rest go directly to the catalog.
const FRONTEND_ONE_IN: u32 = 4;

/// Connection details for the running sandbox.
#[derive(Debug, Serialize)]
struct Playground {
    service: &'static str,
    /// Console URL, including its token.
    console: String,
    endpoints: String,
    /// Operator certificate directory, or `None` if TLS is disabled.
    tls: Option<PathBuf>,
    /// Directory containing this binary, to add to `PATH`.
    bin_dir: String,
}

/// Starts the sandbox, prints suggested commands, and displays live catalog traffic until the
/// future is dropped.
pub(super) async fn run(
    requests_per_second: u32,
    processes: &mut Processes,
    output: Output,
) -> Result<(), CliError> {
    let requests = SharedRequests::default();
    let screen = Screen::open(requests.clone());
    screen.headline("starting a registry, a shop and its callers");

    let console = processes.start_replicas().await?;
    processes.start_shop().await?;
    processes.start_servers(CATALOG, "v2", &[]).await?;
    processes
        .start_servers(CATALOG, "v3", &["--fail", "20%"])
        .await?;

    // The screen only shows traffic sent directly to the catalog, so the frontend's callers get a
    // throwaway counter.
    let frontend_rate = requests_per_second / FRONTEND_ONE_IN;
    let catalog_rate = requests_per_second - frontend_rate;
    processes
        .start_callers(FRONTEND, frontend_rate, &SharedRequests::default())
        .await?;
    processes
        .start_callers(CATALOG, catalog_rate, &requests)
        .await?;
    drop(screen);

    let binary = std::env::current_exe()?;
    let directory = binary.parent().unwrap_or(&binary);
    let playground = Playground {
        service: CATALOG,
        console,
        endpoints: processes.endpoints(),
        tls: processes.ensure_certificate(&Role::Operator("demo".into()))?,
        bin_dir: directory.to_string_lossy().into_owned(),
    };
    output.line(&playground, Playground::guide)?;

    // Keep the live traffic display open until Ctrl-C.
    let _screen = Screen::open(requests);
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
  trimtab status catalog              v1 receives all traffic; v2 and v3 are idle
  trimtab rollout start catalog v3    v3 has a 20% error rate and is rolled back
  trimtab rollout start catalog v2 --step-time 5s --bake 20s
  trimtab rollback catalog            roll back v2 manually
  trimtab history catalog

Press Ctrl-C here to stop the demo and delete its files.
",
            self.console,
            self.bin_dir,
            self.endpoints,
            tls.unwrap_or_default()
        )
    }
}
