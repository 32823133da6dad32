//! Prefers the answer of a replica that has a leader.

use std::time::Duration;

use tokio::time::Instant;
use tonic::{Response, Status};
use trimtab_client::Error;
use trimtab_client::registry::{DEFAULT_TIMEOUT, ReplicaChannel, Retry};
use trimtab_proto::v1 as wire;

use crate::AdminClient;

/// Limits of the search for a better answer. Without a quorum there is none, and a person waits for
/// the stale answer.
const FRESH_READ_TIMEOUT: Duration = Duration::from_secs(2);
const STALE_RETRIES_MAX: usize = 4;

/// A response that a replica also sends while it is cut off from the others.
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
    /// Sends a request that only reads. After a stale answer it asks other replicas. It returns a
    /// stale answer only if it finds no other.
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
                // Only a replica with a leader sends this error, so it beats the stale answer.
                Err(error @ Error::NotFound(_)) => return Err(error),
                // After any other error, the stale answer is better than none.
                Err(_) => break,
            }
        }

        Ok(response)
    }
}
