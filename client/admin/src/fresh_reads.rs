//! Retries stale reads on other replicas.

use std::time::Duration;

use tokio::time::Instant;
use tonic::{Response, Status};
use trimtab_client::Error;
use trimtab_client::registry::{DEFAULT_TIMEOUT, ReplicaChannel, Retry};
use trimtab_proto::v1 as wire;

use crate::AdminClient;

/// How long to try other replicas after a stale response. Without a quorum, every replica's
/// response is stale, so a longer search would only keep the user waiting.
const FRESH_READ_TIMEOUT: Duration = Duration::from_secs(2);
const STALE_RETRIES_MAX: usize = 4;

/// A response that a replica can serve while partitioned from the cluster.
pub(crate) trait MaybeStale {
    fn is_stale(&self) -> bool;
}

macro_rules! maybe_stale {
    ($($response:ident),*) => {$(
        impl MaybeStale for wire::$response {
            fn is_stale(&self) -> bool {
                self.possibly_stale
            }
        }
    )*};
}

maybe_stale!(
    DescribeResponse,
    DescribeAllResponse,
    GetRolloutResponse,
    GetRouteResponse,
    HistoryResponse,
    ListRolloutsResponse,
    ListServicesResponse,
    ResolveResponse,
    StatusResponse
);

impl AdminClient {
    /// Sends a read-only request, trying other replicas if the response is stale.
    ///
    /// Falls back to a stale response if no fresh one is found.
    pub(crate) async fn read_fresh<T, F, Fut>(
        &self,
        request: &'static str,
        mut attempt: F,
    ) -> Result<T, Error>
    where
        T: MaybeStale,
        F: FnMut(ReplicaChannel) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let started = Instant::now();
        let timeout = self.remaining_timeout(request, DEFAULT_TIMEOUT)?;
        let first = self
            .cluster
            .open(request, Retry::ReadOnly, timeout, &mut attempt);
        let (mut response, mut connection) = first.await?;

        let timeout = timeout.min(started.elapsed() + FRESH_READ_TIMEOUT);
        for _ in 0..STALE_RETRIES_MAX {
            if !response.is_stale() {
                break;
            }

            self.cluster.fail_over(connection);
            let remaining = timeout.saturating_sub(started.elapsed());
            match self
                .cluster
                .open(request, Retry::ReadOnly, remaining, &mut attempt)
                .await
            {
                Ok(next) => (response, connection) = next,
                // `NotFound` is authoritative, because only replicas with a leader return it.
                Err(error @ Error::NotFound(_)) => return Err(error),
                // For any other error, return the stale response that we already have.
                Err(_) => break,
            }
        }

        Ok(response)
    }
}
