//! `trimtab demo --keep-running`: a registry, instances and callers to try commands on.

use std::path::PathBuf;

use serde::Serialize;
use trimtab_tls::Role;

use super::processes::Processes;
use super::requests::SharedRequests;
use super::screen::Screen;
use super::{CATALOG, FRONTEND};
use crate::error::CliError;
use crate::output::Output;

/// One in this many calls goes to the frontend. The others go directly to the catalog.
const FRONTEND_ONE_IN: u32 = 4;

/// The data that a user needs to try commands.
#[derive(Debug, Serialize)]
struct Playground {
    service: &'static str,
    /// The address of the console, with its token.
    console: String,
    endpoints: String,
    /// The directory with the certificate of an operator. `None` if the demo runs without TLS.
    tls: Option<PathBuf>,
    /// The directory of this program, for PATH.
    bin_dir: String,
}

/// Starts a registry, a shop and its callers, and prints commands to try on them. Then shows the
/// calls to the catalog until the caller drops this future.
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

    // The screen shows only the calls that go directly to the catalog. So the callers of the
    // frontend get a counter of their own, which is never read.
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
        tls: processes.certificate(&Role::Operator("demo".into()))?,
        bin_dir: directory.to_string_lossy().into_owned(),
    };
    output.line(&playground, Playground::guide)?;

    // The screen shows which release gets the calls. It must stay open until Ctrl-C.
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
  trimtab status catalog              v1 has all calls, v2 and v3 have none
  trimtab rollout start catalog v3    fails a fifth of its calls, and is rolled back
  trimtab rollout start catalog v2 --step-time 5s --bake 20s
  trimtab rollback catalog            takes v2 back by hand
  trimtab history catalog

Ctrl-C here ends everything and removes its files.
",
            self.console,
            self.bin_dir,
            self.endpoints,
            tls.unwrap_or_default()
        )
    }
}
