//! Queries other members for their local state: callers, load, alarms and status.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;
use tonic::Status;
use trimtab_proto::internal::v1::query_request::Query as QueryKind;
use trimtab_proto::internal::v1::query_response::Answer;
use trimtab_proto::internal::v1::{self, QueryRequest};
use trimtab_registry::replica::ReplicaId;

use super::Peers;
use super::error::{self, PeerError};

/// Default query timeout.
pub const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for optional queries, where an operator's request can still be answered without the
/// result.
pub const SHORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for a member whose last request failed, so that a replica that's down doesn't slow every
/// command.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_millis(300);

/// Maximum response size, large enough to list all of a replica's callers.
pub(super) const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// A request type for the `Query` RPC, paired with its response type.
pub trait Query: Clone {
    type Response;

    fn wrap(self) -> QueryKind;

    /// Extracts the response, or returns `None` if `result` is for a different kind of query.
    fn unwrap_response(result: Answer) -> Option<Self::Response>;
}

macro_rules! queries {
    ($($variant:ident: $request:ident => $response:ident,)*) => {$(
        impl Query for v1::$request {
            type Response = v1::$response;

            fn wrap(self) -> QueryKind {
                QueryKind::$variant(self)
            }

            fn unwrap_response(result: Answer) -> Option<v1::$response> {
                match result {
                    Answer::$variant(result) => Some(result),
                    _ => None,
                }
            }
        }
    )*};
}

queries! {
    Acks: AcksRequest => AcksResponse,
    Load: LoadRequest => LoadResponse,
    Alarms: AlarmsRequest => AlarmsResponse,
    Checkpoints: RolloutCheckpointsRequest => RolloutCheckpointsResponse,
    Status: ReplicaStatusRequest => ReplicaStatusResponse,
    Clients: ListOwnClientsRequest => ListOwnClientsResponse,
}

impl Peers {
    /// Queries one member, waiting up to `request_timeout`. The query may be retried once.
    pub async fn query<Q: Query>(
        &self,
        id: ReplicaId,
        request_timeout: Duration,
        query: &Q,
    ) -> Result<Q::Response, PeerError> {
        let peer = self.peer(id)?;
        let client = peer
            .unary_client
            .max_decoding_message_size(RESPONSE_BYTES_MAX);

        let call = error::retry_if_closing(|| {
            let mut client = client.clone();
            let request = QueryRequest {
                cluster_id: self.local().cluster_id,
                query: Some(query.clone().wrap()),
            };
            async move {
                let result = client.query(request).await?.into_inner().answer;
                result
                    .and_then(Q::unwrap_response)
                    .map(tonic::Response::new)
                    .ok_or_else(|| Status::internal("the response type does not match the query"))
            }
        });

        let result = error::with_timeout(request_timeout, id, &peer.contact.address, call).await;
        peer.is_unresponsive
            .store(result.is_err(), Ordering::Relaxed);
        result
    }

    /// Queries all other members concurrently. A response is `None` if the query failed or timed
    /// out.
    pub async fn query_all<Q: Query>(
        &self,
        request_timeout: Duration,
        query: &Q,
    ) -> Vec<(ReplicaId, Option<Q::Response>)> {
        let responses = self.ids().into_iter().map(|id| async move {
            let is_unresponsive = self
                .peer(id)
                .is_ok_and(|peer| peer.is_unresponsive.load(Ordering::Relaxed));
            let request_timeout = if is_unresponsive {
                UNRESPONSIVE_TIMEOUT
            } else {
                request_timeout
            };
            let result = timeout(request_timeout, self.query(id, QUERY_TIMEOUT, query)).await;
            (id, result.ok().and_then(Result::ok))
        });
        join_all(responses).await
    }
}
