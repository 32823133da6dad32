//! `trimtab demo caller`: generates steady load and prints one JSON line per request.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use tokio::sync::Semaphore;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tonic::Status;
use tonic::metadata::MetadataMap;
use trimtab_client::Balancer;
use trimtab_proto::demo::v1::GetItemRequest;
use trimtab_proto::demo::v1::catalog_client::CatalogClient;

use super::catalog::RELEASE_HEADER;
use super::requests::{RequestRecord, wall_clock};
use super::stdin::PipedLines;
use crate::args::{GlobalArgs, positive_duration};
use crate::error::CliError;
use crate::signals::shutdown_requested;

pub(super) const EXAMPLES: &str = "\
Calls trimtab.demo.v1.Catalog using the client crate and prints one JSON line per request. Exits on
Ctrl-C or, if stdin is a pipe, when the pipe closes.

Examples:
  trimtab demo caller catalog > requests.json
  trimtab demo caller catalog --name billing --rate 500 --deadline 2s | jq 'select(.error)'";

/// Minimum tick interval. At higher rates, each tick sends a small burst of requests.
const BURST_INTERVAL: Duration = Duration::from_millis(2);

/// Concurrency limit. Further requests are delayed until earlier ones complete.
const IN_FLIGHT_MAX: u32 = 2_048;

#[derive(Debug, Args)]
pub(super) struct CallerArgs {
    /// Service to call
    service: String,

    /// Caller name shown in `trimtab status`
    #[arg(long, default_value = "demo-caller")]
    name: String,

    /// Requests per second
    #[arg(
        long,
        default_value_t = 100,
        value_name = "N",
        value_parser = clap::value_parser!(u32).range(1..=100_000)
    )]
    rate: u32,

    /// Per-request timeout
    #[arg(long, default_value = "15s", value_name = "DURATION", value_parser = positive_duration)]
    deadline: Duration,
}

/// Sends requests until shutdown, then waits for in-flight requests to complete.
pub(super) async fn run(args: &CallerArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let mut stdin = PipedLines::from_stdin();
    let client = global.client(&args.name)?;
    let catalog = CatalogClient::new(client.service(&args.service).connect().await?);
    let mut stopped = std::pin::pin!(shutdown_requested()?);

    let permits = Arc::new(Semaphore::new(IN_FLIGHT_MAX as usize));
    let started = Instant::now();
    let mut bursts = interval(BURST_INTERVAL.max(Duration::from_secs(1) / args.rate));
    bursts.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut requests_sent = 0_u64;

    loop {
        tokio::select! {
            _ = bursts.tick() => {}
            () = &mut stopped => break,
            line = stdin.next() => match line {
                Some(_) => continue,
                None => break,
            },
        }

        let requests_due = (started.elapsed().as_secs_f64() * f64::from(args.rate)) as u64;
        while requests_sent < requests_due {
            let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else {
                break;
            };
            let request = send_request(catalog.clone(), requests_sent, args.deadline);
            requests_sent += 1;
            tokio::spawn(async move {
                request.await;
                drop(permit);
            });
        }
    }

    // Acquiring every permit waits for all in-flight requests to complete.
    let _ = permits.acquire_many(IN_FLIGHT_MAX).await;
    Ok(())
}

async fn send_request(mut catalog: CatalogClient<Balancer>, number: u64, deadline: Duration) {
    let started_at = wall_clock();
    let started = Instant::now();
    let response = catalog.get_item(GetItemRequest { item_id: number });
    let result = match timeout(deadline, response).await {
        Ok(result) => result,
        Err(_) => Err(Status::deadline_exceeded("request timed out")),
    };

    let release_in = |metadata: &MetadataMap| {
        let release = metadata.get(RELEASE_HEADER)?.to_str().ok()?;
        Some(release.to_owned())
    };
    let (release, error) = match &result {
        Ok(response) => (release_in(response.metadata()), None),
        Err(status) => {
            let error = format!("{:?}: {}", status.code(), status.message());
            (release_in(status.metadata()), Some(error))
        }
    };

    let record = RequestRecord {
        number,
        started_at,
        seconds: started.elapsed().as_secs_f64(),
        release,
        error,
    };
    if let Ok(line) = serde_json::to_string(&record) {
        // Write errors are harmless: the demo kills its callers once it stops reading from them.
        let _ = writeln!(io::stdout().lock(), "{line}");
    }
}
