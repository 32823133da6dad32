//! A lightweight Trimtab watcher that acks on the same schedule as the client crate.
//!
//! It decodes each update's revision but not its instances, since that work would run on callers'
//! machines in production. The etcd watchers don't parse their values either.

use std::pin::Pin;
use std::time::Duration;

use http::uri::PathAndQuery;
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Request, Streaming, async_trait};
use tonic_prost::ProstCodec;
use trimtab_proto::v1::watch_request::Kind as RequestKind;
use trimtab_proto::v1::{Ack, Hello, Subscribe, ViewUpdate, WatchRequest};

use crate::backends::Watcher;
use crate::counting_channel::RESPONSE_BYTES_MAX;
use crate::error::{Error, Result};

/// Maximum number of queued requests: hello, subscribe and acks.
const REQUESTS_QUEUED_MAX: usize = 4;

/// The fields of a `trimtab.v1.WatchResponse` that a watcher reads.
#[derive(Message)]
struct WatchResponse {
    #[prost(message, optional, tag = "1")]
    view: Option<ViewUpdate>,
    #[prost(message, optional, tag = "7")]
    delta: Option<ViewDelta>,
}

/// The fields of a `trimtab.v1.ViewDelta` that a watcher reads.
#[derive(Message)]
struct ViewDelta {
    #[prost(uint64, tag = "3")]
    revision: u64,
    #[prost(uint32, tag = "15")]
    ack_after_ms: u32,
}

struct TrimtabWatcher {
    service: String,
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
    /// The revision to acknowledge at `ack_at`.
    unacked_revision: Option<u64>,
    ack_at: Pin<Box<Sleep>>,
}

/// Opens a watch, and waits for the first view.
pub(super) async fn open(
    channel: Channel,
    name: String,
    service: &str,
) -> Result<Box<dyn Watcher>> {
    let (requests, receiver) = mpsc::channel(REQUESTS_QUEUED_MAX);
    let hello = Hello {
        caller_id: name.clone(),
        name,
        secret: 1,
        ..Hello::default()
    };
    let subscribe = Subscribe {
        service: service.to_owned(),
        accepts_deltas: true,
        ..Subscribe::default()
    };
    send(&requests, RequestKind::Hello(hello)).await?;
    send(&requests, RequestKind::Subscribe(subscribe)).await?;

    let mut client = Grpc::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    client.ready().await.map_err(Error::other("connect"))?;
    let request = Request::new(ReceiverStream::new(receiver));
    let path = PathAndQuery::from_static("/trimtab.v1.Discovery/Watch");
    let responses = client.streaming(request, path, ProstCodec::default()).await;

    let mut watcher = TrimtabWatcher {
        service: service.to_owned(),
        requests,
        responses: responses.map_err(Error::call("open a watch"))?.into_inner(),
        unacked_revision: None,
        ack_at: Box::pin(sleep(Duration::ZERO)),
    };
    watcher.next().await?;
    Ok(Box::new(watcher))
}

async fn send(requests: &mpsc::Sender<WatchRequest>, kind: RequestKind) -> Result<()> {
    requests
        .send(WatchRequest { kind: Some(kind) })
        .await
        .map_err(Error::other("send a watch request"))
}

impl TrimtabWatcher {
    async fn acknowledge(&mut self) -> Result<()> {
        let Some(revision) = self.unacked_revision.take() else {
            return Ok(());
        };
        let service = self.service.clone();
        send(&self.requests, RequestKind::Ack(Ack { service, revision })).await
    }
}

#[async_trait]
impl Watcher for TrimtabWatcher {
    async fn next(&mut self) -> Result<u64> {
        let (revision, ack_after_ms) = loop {
            let response = tokio::select! {
                biased;
                response = self.responses.message() => response,
                () = &mut self.ack_at, if self.unacked_revision.is_some() => {
                    self.acknowledge().await?;
                    continue;
                }
            };

            let response = response.map_err(Error::call("read a watch update"))?;
            let response = response
                .ok_or_else(|| Error::Other("watch stream closed unexpectedly".to_owned()))?;
            if let Some(update) = response.view {
                break (update.revision, 0);
            } else if let Some(delta) = response.delta {
                break (delta.revision, delta.ack_after_ms);
            }
        };

        let is_ack_scheduled = self.unacked_revision.replace(revision).is_some();
        let ack_at = Instant::now() + Duration::from_millis(ack_after_ms.into());
        if ack_after_ms == 0 {
            self.acknowledge().await?;
        } else if !is_ack_scheduled || ack_at < self.ack_at.deadline() {
            self.ack_at.as_mut().reset(ack_at);
        }
        Ok(revision)
    }
}
