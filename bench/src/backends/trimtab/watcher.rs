//! A caller that watches a service in Trimtab, and acknowledges each view or delta.
//!
//! It decodes messages, like the watchers of the other backends. It does not apply them: in
//! production, this work runs on the machines of the callers.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Streaming, async_trait};
use trimtab_proto::v1::discovery_client::DiscoveryClient;
use trimtab_proto::v1::watch_request::Kind as Ask;
use trimtab_proto::v1::watch_response::Kind as Answer;
use trimtab_proto::v1::{Ack, Hello, Subscribe, WatchRequest, WatchResponse};

use crate::backends::Watcher;
use crate::error::{Error, Result};

/// Maximum number of queued requests: hello, subscribe and acks.
const REQUESTS_MAX: usize = 4;

struct TrimtabWatcher {
    service: String,
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

/// Opens a watch, and waits for the first view.
pub(super) async fn open(
    mut client: DiscoveryClient<Channel>,
    name: String,
    service: &str,
) -> Result<Box<dyn Watcher>> {
    let (requests, receiver) = mpsc::channel(REQUESTS_MAX);
    let hello = Hello {
        caller_id: name.clone(),
        name,
        secret: 1,
        ..Hello::default()
    };
    let subscribe = Subscribe {
        service: service.to_owned(),
        takes_deltas: true,
        ..Subscribe::default()
    };
    send(&requests, Ask::Hello(hello)).await?;
    send(&requests, Ask::Subscribe(subscribe)).await?;
    let responses = client.watch(ReceiverStream::new(receiver)).await;
    let mut watcher = TrimtabWatcher {
        service: service.to_owned(),
        requests,
        responses: responses
            .map_err(Error::call("opening a watch"))?
            .into_inner(),
    };
    watcher.next().await?;
    Ok(Box::new(watcher))
}

async fn send(requests: &mpsc::Sender<WatchRequest>, ask: Ask) -> Result<()> {
    let sent = requests.send(WatchRequest { kind: Some(ask) }).await;
    sent.map_err(Error::other("sending on a watch"))
}

#[async_trait]
impl Watcher for TrimtabWatcher {
    async fn next(&mut self) -> Result<u64> {
        let (revision, ack_after) = loop {
            let response = self.responses.message().await;
            let response = response.map_err(Error::call("watching"))?;
            let response = response.ok_or_else(|| Error::Other("a watch ended".to_owned()))?;
            match response.kind {
                Some(Answer::View(update)) => break (update.revision, Duration::ZERO),
                Some(Answer::Delta(delta)) => {
                    let ack_after = Duration::from_millis(delta.ack_after_ms.into());
                    break (delta.revision, ack_after);
                }
                _ => {}
            }
        };
        let service = self.service.clone();
        let ack = Ask::Ack(Ack { service, revision });
        if ack_after.is_zero() {
            send(&self.requests, ack).await?;
        } else {
            let requests = self.requests.clone();
            tokio::spawn(async move {
                sleep(ack_after).await;
                // Ignores the error if the watch has ended.
                let _ = send(&requests, ack).await;
            });
        }
        Ok(revision)
    }
}
