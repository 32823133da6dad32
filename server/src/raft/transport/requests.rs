//! Requests to the other members for what they know of callers, load and alarms.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Response, Status};
use trimtab_proto::internal::v1::peer_client::PeerClient;

use super::error::{self, PeerError};
use super::{Peers, probe};

pub type Client = PeerClient<Channel>;

/// Time that a member has to answer.
pub const ASK_TIMEOUT: Duration = Duration::from_secs(2);

/// The same for a member that did not answer its last request. So it does not delay each command.
const SILENT_TIMEOUT: Duration = Duration::from_millis(300);

/// Maximum size of an answer, in bytes. It can list all callers of a replica.
const ANSWER_BYTES_MAX: usize = 256 << 20;

impl Peers {
    /// Sends a request that changes nothing. It may be sent twice.
    pub async fn ask<T, F>(&self, id: u64, call: impl Fn(Client) -> F) -> Result<T, PeerError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let peer = self.peer(id)?;
        let client = peer.calls.max_decoding_message_size(ANSWER_BYTES_MAX);
        let call = error::repeat_if_closing(|| call(client.clone()));
        let answer = error::within(ASK_TIMEOUT, id, &peer.contact.address, call).await;
        peer.is_silent.store(answer.is_err(), Ordering::Relaxed);
        answer
    }

    /// Sends it to all other members. An answer is `None` if it did not arrive `within` this time.
    pub async fn ask_all<T, F>(
        &self,
        within: Duration,
        call: impl Fn(Client) -> F,
    ) -> Vec<(u64, Option<T>)>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let call = &call;
        let answers = self.ids().into_iter().map(|id| async move {
            let is_silent =
                (self.peer(id)).is_ok_and(|peer| peer.is_silent.load(Ordering::Relaxed));
            let within = if is_silent { SILENT_TIMEOUT } else { within };
            let answer = timeout(within, self.ask(id, call)).await;
            (id, answer.ok().and_then(Result::ok))
        });
        join_all(answers).await
    }

    /// Whether the machine of a member refuses connections. A process that hangs still accepts
    /// them.
    pub async fn has_process_ended(&self, id: u64) -> bool {
        match self.address(id) {
            Some(address) => probe::has_process_ended(&address).await,
            None => false,
        }
    }
}
