//! Waits until all live callers have acknowledged a revision.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tonic::Streaming;
use trimtab_proto::v1 as wire;
use trimtab_proto::v1::routing_client::RoutingClient;

use crate::error::Error;
use crate::registry::failed_attempt::Retry;
use crate::registry::replicas::{ConnectionId, MESSAGE_BYTES_MAX, Replicas};

/// How long to wait for a message before failing over. Replicas send progress at least once a
/// second.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Delay before reopening a broken stream.
pub(crate) const RECONNECT_BACKOFF: Duration = Duration::from_millis(100);

/// A stream that reports how many callers have acknowledged a revision, with automatic failover
/// between replicas.
#[derive(Debug)]
pub struct Acks {
    cluster: Replicas,
    timeout: Duration,
    request: wire::AcksRequest,
    responses: Option<(Streaming<wire::AcksResponse>, ConnectionId)>,
    complete: bool,
}

impl Acks {
    /// Creates a stream that connects on the first call to [`Acks::next`], which fails if no
    /// replica responds within `timeout`.
    pub fn new(cluster: Replicas, timeout: Duration, services: Vec<String>, revision: u64) -> Self {
        Self {
            cluster,
            timeout,
            request: wire::AcksRequest { services, revision },
            responses: None,
            complete: false,
        }
    }

    /// Returns the next progress update, or `None` once all callers have acknowledged the revision.
    ///
    /// The first update arrives immediately. Later ones follow each change, and arrive at least
    /// once a second.
    ///
    /// # Errors
    /// Returns [`Error::DeadlineExceeded`] if no replica responds in time, or the
    /// registry's error if it rejects the request. The stream remains usable after an error.
    pub async fn next(&mut self) -> Result<Option<wire::AcksResponse>, Error> {
        if self.complete {
            return Ok(None);
        }

        let started = Instant::now();
        loop {
            if let Some(progress) = self.receive().await? {
                self.complete = progress.complete;
                return Ok(Some(progress));
            }
            if started.elapsed() >= self.timeout {
                return Err(Error::DeadlineExceeded {
                    waiting_for: format!("acknowledgment of revision {}", self.request.revision),
                    after: self.timeout,
                });
            }
            sleep(RECONNECT_BACKOFF).await;
        }
    }

    /// Returns the next message, or `None` if the stream broke.
    async fn receive(&mut self) -> Result<Option<wire::AcksResponse>, Error> {
        let (mut responses, connection) = match self.responses.take() {
            Some(responses) => responses,
            None => self.open().await?,
        };

        match timeout(IDLE_TIMEOUT, responses.message()).await {
            Ok(Ok(Some(response))) => {
                self.responses = Some((responses, connection));
                return Ok(Some(response));
            }
            Ok(Err(status)) => {
                // Failing over won't help if the request itself is the problem.
                let error = Error::from_status("Acks", status);
                if matches!(
                    error,
                    Error::Invalid(_) | Error::NotFound(_) | Error::Rejected(_)
                ) {
                    return Err(error);
                }
            }
            Ok(Ok(None)) | Err(_) => {}
        }

        self.cluster.fail_over(connection);
        Ok(None)
    }

    async fn open(&self) -> Result<(Streaming<wire::AcksResponse>, ConnectionId), Error> {
        self.cluster
            .open("Acks", Retry::ReadOnly, self.timeout, |channel| {
                let request = self.request.clone();
                let mut routing =
                    RoutingClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
                async move { routing.acks(request).await }
            })
            .await
    }
}
