//! A client for `Sources.Sync`, the stream on which a source publishes its instances.

use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Status, Streaming};
use trimtab_client::registry::ReplicaChannel;
use trimtab_proto::v1::sync_request::Request;
use trimtab_proto::v1::sync_response::Response;
use trimtab_proto::v1::{SyncOpen, SyncRequest, SyncResponse};

use crate::stubs;

/// A sync stream to a single replica.
///
/// The send queue is unbounded, so the owner must limit in-flight requests.
#[derive(Debug)]
pub struct SyncStream {
    requests: mpsc::UnboundedSender<SyncRequest>,
    responses: Streaming<SyncResponse>,
}

impl SyncStream {
    /// Opens the stream and sends `open`, followed by the requests in `first`.
    ///
    /// The replica isn't known to be the leader until it sends a response.
    ///
    /// # Errors
    /// Fails if the replica is unreachable or rejects the stream.
    pub async fn open(
        channel: ReplicaChannel,
        open: SyncOpen,
        first: Vec<Request>,
    ) -> Result<Self, Status> {
        let (requests, queue) = mpsc::unbounded_channel();
        for request in std::iter::once(Request::Open(open)).chain(first) {
            send(&requests, request);
        }

        let responses = stubs::sources(channel)
            .sync(UnboundedReceiverStream::new(queue))
            .await?;
        Ok(Self {
            requests,
            responses: responses.into_inner(),
        })
    }

    /// Queues a request. If the stream has closed, [`SyncStream::next`] returns the error.
    pub fn send(&self, request: Request) {
        send(&self.requests, request);
    }

    /// Returns the next response, or `None` if this client doesn't recognize its type.
    ///
    /// # Errors
    /// Fails once the stream has ended, with `UNAVAILABLE` if the replica closed it cleanly.
    ///
    /// # Cancel safety
    /// Cancel safe. Dropping the future doesn't lose a response.
    pub async fn next(&mut self) -> Result<Option<Response>, Status> {
        match self.responses.message().await? {
            Some(message) => Ok(message.response),
            None => Err(Status::unavailable("the replica closed the stream")),
        }
    }
}

fn send(requests: &mpsc::UnboundedSender<SyncRequest>, request: Request) {
    let request = Some(request);
    // Sending only fails once the stream has closed, which `SyncStream::next` reports.
    let _ = requests.send(SyncRequest { request });
}
