//! Reports the last calls to services that are no longer watched, also when the process ends.
//!
//! When `main` returns, the runtime drops its tasks and its connections stop. So the report has a
//! thread, a runtime and a connection of its own.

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

/// The time limit of a report. The end of the process waits for it.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The wait before a report. It limits the connections of a process that drops many balancers.
const DELAY: Duration = Duration::from_secs(1);

/// Sends the last reports of one client. Dropping it sends what is left, and blocks until then.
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
    /// Runs until `stop`.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let this = Arc::new(self);
        loop {
            let ended = async {
                this.subscriptions.ended.notified().await;
                sleep(DELAY).await;
            };
            let is_last = stop.run_until_cancelled(ended).await.is_none();

            let reports = Arc::clone(&this);
            // A runtime that shuts down either waits for this closure or never starts it. The
            // counts are taken inside, so that in the second case `drop` still finds them.
            let send = move || reports.send(&reports.subscriptions.take_loads(is_last));
            if spawn_blocking(send).await.is_err() || is_last {
                return;
            }
        }
    }

    /// Blocks until a replica has the report, at most for [`TIMEOUT`].
    fn send(&self, loads: &[Arc<Loads>]) {
        let requests = final_report(&self.caller.borrow(), loads, Instant::now());
        if requests.is_empty() {
            return;
        }

        let send = || {
            let runtime = runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            let sent = runtime.block_on(async {
                let replicas = self.replicas.with_new_connections();
                let attempt = |channel| exchange(channel, requests.clone());
                let retry = Retry::OnlyIfNotSent;
                replicas.call("Watch", retry, TIMEOUT, attempt).await
            });
            // To drop the runtime would wait for a lookup of a name that may still run.
            runtime.shutdown_background();
            sent.map_err(ReportError::Call)
        };

        // The report gets its own thread, because this one may belong to a runtime, and then cannot
        // start another.
        let sent = thread::scope(
            |scope| match thread::Builder::new().spawn_scoped(scope, send) {
                Ok(thread) => thread.join().unwrap_or(Err(ReportError::Panicked)),
                Err(error) => Err(ReportError::Io(error)),
            },
        );
        if let Err(error) = sent {
            tracing::debug!(
                error = error.to_string(),
                "the last calls were not reported"
            );
        }
    }
}

impl Drop for FinalReporter {
    fn drop(&mut self) {
        self.send(&self.subscriptions.take_loads(true));
    }
}

/// Sends the requests of a watch stream. The replica ends the stream when it has handled them.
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
