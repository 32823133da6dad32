//! `trimtab demo caller`: calls the demo's service at a steady rate, and prints a line of JSON for
//! each call.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use tokio::sync::Semaphore;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tonic::metadata::MetadataMap;
use trimtab_client::Balancer;
use trimtab_proto::demo::v1::GetItemRequest;
use trimtab_proto::demo::v1::catalog_client::CatalogClient;

use super::calls::{EndedCall, wall_clock};
use super::server::RELEASE_HEADER;
use crate::args::GlobalArgs;
use crate::error::{CliError, ExitCode};
use crate::signals::stdin_lines;

/// The interval between small bursts of calls.
const BURST_INTERVAL: Duration = Duration::from_millis(2);

/// The maximum number of calls in flight. More calls must wait.
const IN_FLIGHT_MAX: u32 = 2_048;

/// The time limit for the last calls.
const FINISH_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Args)]
pub(super) struct CallerArgs {
    /// The service to call
    service: String,

    /// The name in `trimtab status`
    #[arg(long)]
    name: String,

    /// Calls a second
    #[arg(long)]
    rate: u32,
}

/// Makes calls until stdin ends. Then it waits for the last calls.
pub(super) async fn run(args: &CallerArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let mut stdin = stdin_lines();
    let client = global.client(&args.name)?;
    let catalog = CatalogClient::new(client.service(&args.service).await?);
    let permits = Arc::new(Semaphore::new(IN_FLIGHT_MAX as usize));
    let started = Instant::now();
    let mut bursts = interval(BURST_INTERVAL);
    bursts.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut begun = 0_u64;
    loop {
        tokio::select! {
            _ = bursts.tick() => {}
            line = stdin.recv() => match line {
                Some(_) => continue,
                None => break,
            },
        }
        let due = (started.elapsed().as_secs_f64() * f64::from(args.rate)) as u64;
        while begun < due {
            let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else {
                break;
            };
            let call = call(catalog.clone(), begun);
            begun += 1;
            tokio::spawn(async move {
                call.await;
                drop(permit);
            });
        }
    }
    // All permits are free when the last call has ended.
    let ended = timeout(FINISH_TIMEOUT, permits.acquire_many(IN_FLIGHT_MAX)).await;
    let late = |_| CliError::new(ExitCode::Failed, "the last calls do not end");
    ended.map_err(late).map(drop)
}

async fn call(mut catalog: CatalogClient<Balancer>, number: u64) {
    let (began, started) = (wall_clock(), Instant::now());
    let answer = catalog.get_item(GetItemRequest { item_id: number }).await;
    let release = |metadata: &MetadataMap| {
        let release = metadata.get(RELEASE_HEADER)?.to_str().ok()?;
        Some(release.to_owned())
    };
    let (release, error) = match &answer {
        Ok(answer) => (release(answer.metadata()), None),
        Err(status) => {
            let error = format!("{:?}: {}", status.code(), status.message());
            (release(status.metadata()), Some(error))
        }
    };
    let call = EndedCall {
        number,
        began,
        seconds: started.elapsed().as_secs_f64(),
        release,
        error,
    };
    if let Ok(line) = serde_json::to_string(&call) {
        // Errors are ignored, because the demo ends its callers when it no longer reads.
        let _ = writeln!(io::stdout().lock(), "{line}");
    }
}
