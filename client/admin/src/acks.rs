//! Waits until all live callers have acknowledged a revision.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tonic::Streaming;
use trimtab_proto::v1 as wire;

use crate::stubs::routing;
use trimtab_client::Error;
use trimtab_client::registry::{ConnectionId, Replicas, Retry};

/// A replica sends the state at least once a second. After this time without a message, another
/// replica is used.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// The pause before a broken stream is opened again.
const RECONNECT_BACKOFF: Duration = Duration::from_millis(100);

/// Reports how many callers have acknowledged a revision. Fails over to other replicas.
#[derive(Debug)]
pub struct Acks {
    cluster: Replicas,
    timeout: Duration,
    request: wire::AcksRequest,
    responses: Option<(Streaming<wire::AcksResponse>, ConnectionId)>,
    complete: bool,
}

impl Acks {
    pub(crate) fn new(
        cluster: Replicas,
        timeout: Duration,
        services: Vec<String>,
        revision: u64,
    ) -> Self {
        Self {
            cluster,
            timeout,
            request: wire::AcksRequest { services, revision },
            responses: None,
            complete: false,
        }
    }

    /// Returns the next progress: at once, after each change, and at least once a second. Returns
    /// `None` after all callers have acknowledged the revision.
    ///
    /// # Errors
    /// The errors of [`AdminClient`](crate::AdminClient). [`Error::DeadlineExceeded`]: no replica answered
    /// before the deadline. It may be called again after an error.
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
                    waiting_for: format!("the acks of revision {}", self.request.revision),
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
                // These errors are about the request, so another replica would return them too.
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
                async move { routing(channel).acks(request).await }
            })
            .await
    }
}
