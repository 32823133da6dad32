//! Asks other members for what only they know: their callers, load, alarms and status.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;
use tonic::Status;
use trimtab_proto::internal::v1::query_request::Query as Question;
use trimtab_proto::internal::v1::query_response::Answer;
use trimtab_proto::internal::v1::{self, QueryRequest};

use super::Peers;
use super::error::{self, PeerError};

/// Time that a member has to answer.
pub const ASK_TIMEOUT: Duration = Duration::from_secs(2);

/// Time that a member has to answer if the request of an operator is useful without the answer.
pub const SHORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Time that a member has to answer if it did not answer its last request. It is short, so that a
/// member that is down does not delay each command.
const SILENT_TIMEOUT: Duration = Duration::from_millis(300);

/// Maximum size of an answer, in bytes. It can list all callers of a replica.
pub(super) const ANSWER_BYTES_MAX: usize = 256 << 20;

/// A request of the RPC `Query`, with the type of its answer.
pub trait Query: Clone {
    type Answer;

    fn wrap(self) -> Question;

    /// `None` if `answer` belongs to another kind of query.
    fn unwrap_answer(answer: Answer) -> Option<Self::Answer>;
}

macro_rules! queries {
    ($($variant:ident: $request:ident => $response:ident,)*) => {$(
        impl Query for v1::$request {
            type Answer = v1::$response;

            fn wrap(self) -> Question {
                Question::$variant(self)
            }

            fn unwrap_answer(answer: Answer) -> Option<v1::$response> {
                match answer {
                    Answer::$variant(answer) => Some(answer),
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
    /// Asks one member, which must answer `within` this time. The query may be sent twice.
    pub async fn ask<Q: Query>(
        &self,
        id: u64,
        within: Duration,
        query: &Q,
    ) -> Result<Q::Answer, PeerError> {
        let peer = self.peer(id)?;
        let client = peer.requests.max_decoding_message_size(ANSWER_BYTES_MAX);

        let call = error::repeat_if_closing(|| {
            let mut client = client.clone();
            let request = QueryRequest {
                cluster_id: self.local().cluster_id,
                query: Some(query.clone().wrap()),
            };
            async move {
                let answer = client.query(request).await?.into_inner().answer;
                answer
                    .and_then(Q::unwrap_answer)
                    .map(tonic::Response::new)
                    .ok_or_else(|| Status::internal("the answer does not belong to the query"))
            }
        });

        let answer = error::within(within, id, &peer.contact.address, call).await;
        peer.is_silent.store(answer.is_err(), Ordering::Relaxed);
        answer
    }

    /// Asks all other members. An answer is `None` if it did not arrive `within` this time.
    pub async fn ask_all<Q: Query>(
        &self,
        within: Duration,
        query: &Q,
    ) -> Vec<(u64, Option<Q::Answer>)> {
        let answers = self.ids().into_iter().map(|id| async move {
            let is_silent = self
                .peer(id)
                .is_ok_and(|peer| peer.is_silent.load(Ordering::Relaxed));
            let within = if is_silent { SILENT_TIMEOUT } else { within };
            let answer = timeout(within, self.ask(id, ASK_TIMEOUT, query)).await;
            (id, answer.ok().and_then(Result::ok))
        });
        join_all(answers).await
    }
}
