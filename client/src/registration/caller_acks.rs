//! Waits until every live caller of a service has acknowledged a revision.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use tonic::Streaming;
use trimtab_proto::v1 as wire;
use trimtab_proto::v1::routing_client::RoutingClient;

use crate::error::Error;
use crate::registration::Drained;
use crate::registry::failed_attempt::Retry;
use crate::registry::replicas::{DEFAULT_TIMEOUT, Replicas};

/// Reconnect after this long without a message. Replicas send progress at least once a second.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Delay before reopening a failed stream.
const RECONNECT_BACKOFF: Duration = Duration::from_millis(100);

/// Waits up to `wait` for every caller to acknowledge `revision`.
pub(crate) async fn wait_for_acks(
    replicas: &Replicas,
    service: &str,
    revision: u64,
    wait: Duration,
) -> Drained {
    let mut laggards = Vec::new();
    let all_acks = async {
        while let Err(error) = read_acks(replicas, service, revision, &mut laggards).await {
            tracing::debug!(%error, service, revision, "failed to read caller acks");
            sleep(RECONNECT_BACKOFF).await;
        }
    };

    let complete = timeout(wait, all_acks).await.is_ok();
    if complete {
        laggards.clear();
    }
    Drained { complete, laggards }
}

/// Reads one stream until all callers have acknowledged the revision.
///
/// Keeps `laggards` updated with the callers that haven't, so that the list survives a timeout.
async fn read_acks(
    replicas: &Replicas,
    service: &str,
    revision: u64,
    laggards: &mut Vec<String>,
) -> Result<(), Error> {
    let request = wire::AcksRequest {
        services: vec![service.to_owned()],
        revision,
    };
    let call = replicas.open("Acks", Retry::ReadOnly, DEFAULT_TIMEOUT, |channel| {
        let request = request.clone();
        async move { RoutingClient::new(channel).acks(request).await }
    });
    let (stream, connection) = call.await?;

    let result = read_until_complete(stream, laggards).await;
    if result.is_err() {
        replicas.fail_over(connection);
    }
    result
}

async fn read_until_complete(
    mut stream: Streaming<wire::AcksResponse>,
    laggards: &mut Vec<String>,
) -> Result<(), Error> {
    loop {
        let timeout_error = || Error::DeadlineExceeded {
            waiting_for: "caller acks".to_owned(),
            after: IDLE_TIMEOUT,
        };
        let progress = match timeout(IDLE_TIMEOUT, stream.message()).await {
            Ok(Ok(Some(progress))) => progress,
            Ok(Err(status)) => return Err(Error::from_status("Acks", status)),
            Ok(Ok(None)) | Err(_) => return Err(timeout_error()),
        };
        if progress.complete {
            return Ok(());
        }

        let names = progress.laggards.into_iter().map(|laggard| laggard.name);
        *laggards = names.collect();
    }
}
