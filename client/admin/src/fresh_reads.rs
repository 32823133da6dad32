//! Prefers the answer of a replica that has a leader.

use std::time::Duration;

use tokio::time::Instant;
use tonic::{Response, Status};
use trimtab_client::Error;
use trimtab_client::registry::{DEFAULT_DEADLINE, ReplicaChannel, Retry};
use trimtab_proto::v1 as wire;

use crate::AdminClient;

/// Limits of the search for a better answer. Without a quorum there is none, and a person waits for
/// the stale answer.
const SEARCH_TIME: Duration = Duration::from_secs(2);
const SEARCH_ANSWERS: usize = 4;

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
        let time_limit = self.time_for(request, DEFAULT_DEADLINE)?;
        let first = self
            .cluster
            .open(request, Retry::ReadOnly, time_limit, &mut attempt);
        let (mut answer, mut connection) = first.await?;

        let time_limit = time_limit.min(started.elapsed() + SEARCH_TIME);
        for _ in 0..SEARCH_ANSWERS {
            if !answer.is_stale() {
                break;
            }

            self.cluster.fail_over(connection);
            let left = time_limit.saturating_sub(started.elapsed());
            match self
                .cluster
                .open(request, Retry::ReadOnly, left, &mut attempt)
                .await
            {
                Ok(next) => (answer, connection) = next,
                // Only a replica with a leader sends this error, so it beats the stale answer.
                Err(error @ Error::NotFound(_)) => return Err(error),
                // After any other error, the stale answer is better than none.
                Err(_) => break,
            }
        }

        Ok(answer)
    }
}
