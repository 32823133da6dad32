//! Sends changes again until a replica has answered or the deadline is exceeded.

use std::time::Duration;

use tokio::time::Instant;
use tonic::{Response, Status};
use trimtab_proto::v1 as wire;

use crate::change::ChangeOptions;
use crate::stubs::routing;
use crate::{AdminClient, convert};
use trimtab_client::Error;
use trimtab_client::registry::{ReplicaChannel, Retry};

impl AdminClient {
    /// Sends a change until a replica answers.
    ///
    /// Each attempt has the same request id, so the change is made once. Each attempt also has the
    /// revision at which the first one started, because a hanging replica may process an old
    /// attempt later. By that revision, the registry refuses the attempt if another request was
    /// answered since.
    pub(crate) async fn change<T, F, Fut>(
        &self,
        request: &'static str,
        options: &ChangeOptions,
        attempt: F,
    ) -> Result<T, Error>
    where
        F: FnMut(ReplicaChannel, wire::ChangeOptions) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let timeout = self.remaining_change_timeout(request)?;
        self.change_with_timeout(request, options, timeout, attempt)
            .await
    }

    /// Like [`AdminClient::change`], with `timeout` for all attempts together.
    async fn change_with_timeout<T, F, Fut>(
        &self,
        request: &'static str,
        options: &ChangeOptions,
        timeout: Duration,
        mut attempt: F,
    ) -> Result<T, Error>
    where
        F: FnMut(ReplicaChannel, wire::ChangeOptions) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let started = Instant::now();
        let cluster = self.cluster.clone().persistent(self.on_retry);

        let current = cluster
            .call(request, Retry::ReadOnly, timeout, |channel| async move {
                let query = wire::GetRevisionRequest {};
                routing(channel).get_revision(query).await
            })
            .await?;

        let options = convert::options_to_wire(options, current.revision);
        let remaining = timeout.saturating_sub(started.elapsed());
        cluster
            .call(request, Retry::Idempotent, remaining, |channel| {
                attempt(channel, options.clone())
            })
            .await
    }

    /// Like [`AdminClient::change`]. If `retry_on_conflict`, it also starts the change again after a
    /// conflict, until the deadline.
    pub(crate) async fn change_with_conflict_retry<T, F, Fut>(
        &self,
        request: &'static str,
        options: &ChangeOptions,
        retry_on_conflict: bool,
        mut attempt: F,
    ) -> Result<T, Error>
    where
        F: FnMut(ReplicaChannel, wire::ChangeOptions) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let started = Instant::now();
        let timeout = self.remaining_change_timeout(request)?;

        loop {
            let remaining = timeout.saturating_sub(started.elapsed());
            let result = self
                .change_with_timeout(request, options, remaining, &mut attempt)
                .await;

            match result {
                Err(Error::Conflict(reason))
                    if retry_on_conflict && started.elapsed() < timeout =>
                {
                    tracing::debug!(request, reason, "starting the change again");
                }
                result => return result,
            }
        }
    }

    /// The current revision, for the `started_at_revision` of a request without [`ChangeOptions`].
    pub(crate) async fn start_revision(
        &self,
        request: &'static str,
        timeout: Duration,
    ) -> Result<u64, Error> {
        let timeout = self.remaining_timeout(request, timeout)?;
        let read = |channel| async move {
            routing(channel)
                .get_revision(wire::GetRevisionRequest {})
                .await
        };

        let current = self.cluster.call(request, Retry::ReadOnly, timeout, read);
        Ok(current.await?.revision)
    }

    /// The time left for a change.
    pub(crate) fn remaining_change_timeout(
        &self,
        request: &'static str,
    ) -> Result<Duration, Error> {
        self.remaining_timeout(request, self.change_timeout)
    }
}
