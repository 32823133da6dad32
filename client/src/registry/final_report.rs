//! Flushes unreported load when a service is no longer watched or the process exits.
//!
//! Once `main` returns, the runtime drops its tasks and connections, so the final report uses its
//! own thread, runtime and connection.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use tokio::runtime;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::{Response, Status};
use trimtab_client_core::caller_info::CallerInfo;
use trimtab_client_core::load_report::Loads;
use trimtab_client_core::watch::protocol::final_report;
use trimtab_proto::v1::WatchRequest;
use trimtab_proto::v1::discovery_client::DiscoveryClient;

use crate::error::Error;
use crate::registry::failed_attempt::Retry;
use crate::registry::replica_channel::ReplicaChannel;
use crate::registry::replicas::{MESSAGE_BYTES_MAX, Replicas};
use crate::registry::subscriptions::SharedSubscriptions;

/// Timeout for sending a report, which bounds how long it can delay process exit.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// Batching delay, so that dropping many balancers doesn't open a connection for each.
const BATCH_DELAY: Duration = Duration::from_secs(1);

/// Sends a client's final load reports. Dropping it blocks while any remaining load is flushed.
pub(crate) struct FinalReporter {
    pub(crate) replicas: Replicas,
    pub(crate) caller: watch::Receiver<Arc<CallerInfo>>,
    pub(crate) subscriptions: Arc<SharedSubscriptions>,
}

/// Why the final report wasn't sent.
#[derive(Debug, thiserror::Error)]
enum ReportError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Call(Error),
    #[error("panic")]
    Panicked,
}

impl FinalReporter {
    /// Sends a report whenever a watch ends, and a last one when `stop` is canceled.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let this = Arc::new(self);
        loop {
            let watch_ended = async {
                this.subscriptions.watch_ended.notified().await;
                sleep(BATCH_DELAY).await;
            };
            let is_last = stop.run_until_cancelled(watch_ended).await.is_none();

            let reporter = Arc::clone(&this);
            // Take the loads inside the closure, so that they aren't lost if the runtime shuts
            // down. A blocking task either runs to completion or never starts. If it never starts,
            // the loads are still there for `drop` to send.
            let flush = move || {
                let loads = if is_last {
                    reporter.subscriptions.take_all_loads()
                } else {
                    reporter.subscriptions.take_unwatched_loads()
                };
                reporter.send(&loads);
            };
            if spawn_blocking(flush).await.is_err() || is_last {
                return;
            }
        }
    }

    /// Sends a report, blocking for up to [`SEND_TIMEOUT`].
    fn send(&self, loads: &[Arc<Loads>]) {
        let requests = final_report(&self.caller.borrow(), loads, Instant::now());
        if requests.is_empty() {
            return;
        }

        // Use a new thread, because this one may already be inside a runtime and runtimes can't
        // nest.
        let result = thread::scope(|scope| -> Result<(), ReportError> {
            let handle = thread::Builder::new()
                .spawn_scoped(scope, || self.send_on_new_runtime(&requests))?;
            handle.join().unwrap_or(Err(ReportError::Panicked))
        });
        if let Err(error) = result {
            tracing::debug!(
                error = error.to_string(),
                "failed to send the final load report"
            );
        }
    }

    fn send_on_new_runtime(&self, requests: &[WatchRequest]) -> Result<(), ReportError> {
        let runtime = runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let result = runtime.block_on(async {
            let replicas = self.replicas.with_new_connections();
            let attempt = |channel| exchange(channel, requests.to_vec());
            replicas
                .call("Watch", Retry::OnlyIfNotSent, SEND_TIMEOUT, attempt)
                .await
        });

        // Dropping the runtime would block on any outstanding DNS lookup.
        runtime.shutdown_background();
        result.map_err(ReportError::Call)
    }
}

impl Drop for FinalReporter {
    fn drop(&mut self) {
        self.send(&self.subscriptions.take_all_loads());
    }
}

/// Sends `requests` on a watch stream, then waits until the replica has processed them and closed
/// the stream.
async fn exchange(
    channel: ReplicaChannel,
    requests: Vec<WatchRequest>,
) -> Result<Response<()>, Status> {
    let mut client = DiscoveryClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let mut responses = client
        .watch(tokio_stream::iter(requests))
        .await?
        .into_inner();
    while responses.message().await?.is_some() {}
    Ok(Response::new(()))
}
