//! The client of `Sources.Sync`, by which a source writes its instances.

use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Status, Streaming};
use trimtab_client::registry::ReplicaChannel;
use trimtab_proto::v1::sync_request::Request;
use trimtab_proto::v1::sync_response::Response;
use trimtab_proto::v1::{SyncOpen, SyncRequest, SyncResponse};

use crate::stubs;

/// One stream to one replica. Its queue of requests has no bound, so the owner must limit how many
/// are in flight.
#[derive(Debug)]
pub struct SyncStream {
    requests: mpsc::UnboundedSender<SyncRequest>,
    responses: Streaming<SyncResponse>,
}

impl SyncStream {
    /// Opens the stream, and sends `open` and then the `first` requests. Only a response shows that
    /// the replica is the leader.
    ///
    /// # Errors
    /// The replica cannot be reached, or refuses the stream.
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

    /// Queues a request. If the stream has ended, [`SyncStream::next`] says why.
    pub fn send(&self, request: Request) {
        send(&self.requests, request);
    }

    /// Waits for a response. It is `None` if this release does not know its kind. The future can be
    /// dropped without losing a response.
    ///
    /// # Errors
    /// The stream has ended. If the replica has closed it, the code is UNAVAILABLE.
    pub async fn next(&mut self) -> Result<Option<Response>, Status> {
        match self.responses.message().await? {
            Some(message) => Ok(message.response),
            None => Err(Status::unavailable("the replica closed the stream")),
        }
    }
}

fn send(requests: &mpsc::UnboundedSender<SyncRequest>, request: Request) {
    let request = Some(request);
    let _has_ended = requests.send(SyncRequest { request });
}
