//! Retry logic for changes.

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
    /// Sends a change, retrying until a replica responds or the timeout expires.
    ///
    /// All attempts share a request ID, so the change is applied at most once. Each attempt also
    /// carries the registry's revision from before the first attempt. If a stalled replica delivers
    /// an attempt late, the registry uses that revision to detect whether a newer request has
    /// superseded the change.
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

    /// Like [`AdminClient::change`], with an explicit `timeout` covering all attempts.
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
                let query = wire::GetRevisionRequest::default();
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

    /// Like [`AdminClient::change`], but if `retry_on_conflict` is set, also retries conflicts
    /// until the timeout expires.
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
                    tracing::debug!(request, %reason, "retrying change after conflict");
                }
                result => return result,
            }
        }
    }

    /// Fetches the current revision, for use as `started_at_revision` in requests that don't take
    /// [`ChangeOptions`].
    pub(crate) async fn fetch_revision(
        &self,
        request: &'static str,
        timeout: Duration,
    ) -> Result<u64, Error> {
        let timeout = self.remaining_timeout(request, timeout)?;
        let read = |channel| async move {
            routing(channel)
                .get_revision(wire::GetRevisionRequest::default())
                .await
        };

        let current = self.cluster.call(request, Retry::ReadOnly, timeout, read);
        Ok(current.await?.revision)
    }

    pub(crate) fn remaining_change_timeout(
        &self,
        request: &'static str,
    ) -> Result<Duration, Error> {
        self.remaining_timeout(request, self.change_timeout)
    }
}
