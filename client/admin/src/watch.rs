//! Watches the view of a service, as callers receive it.

use std::time::Duration;

use serde::Serialize;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use trimtab_proto::v1 as wire;
use trimtab_proto::v1::watch_request::Kind as Ask;
use trimtab_proto::v1::watch_response::Kind as Answer;

use crate::convert;
use crate::service_status::ServiceView;
use crate::stubs::discovery;
use trimtab_client::Error;
use trimtab_client::registry::{Replicas, Retry};

/// The maximum number of queued requests: hello, subscribe, and another subscribe after a change of the registry.
const REQUESTS_QUEUED_MAX: usize = 4;

/// The pause before a broken stream is opened again.
const REOPEN_PAUSE: Duration = Duration::from_millis(100);

/// A change of the watched service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum WatchEvent {
    /// The new view.
    View(ServiceView),
    /// The service is not registered.
    Absent {
        /// The name of the service.
        service: String,
        /// The revision of the registry.
        revision: u64,
    },
}

/// Watches one service. It does not count as a caller, so no change waits for its ack.
#[derive(Debug)]
pub struct ServiceWatch {
    cluster: Replicas,
    deadline: Duration,
    service: String,
    hello: wire::Hello,
    known: Known,
    /// The id of the cluster that `known` came from; 0: nothing is known.
    cluster_id: u64,
    stream: Option<OpenStream>,
}

/// The newest view.
#[derive(Debug, Default, Clone, Copy)]
struct Known {
    revision: u64,
    checksum: u64,
    absent: bool,
}

#[derive(Debug)]
struct OpenStream {
    requests: mpsc::Sender<wire::WatchRequest>,
    answers: Streaming<wire::WatchResponse>,
}

impl ServiceWatch {
    pub(crate) fn new(
        cluster: Replicas,
        deadline: Duration,
        service: String,
        name: String,
    ) -> Self {
        Self {
            cluster,
            deadline,
            service,
            hello: wire::Hello {
                watcher_id: format!("watch-{:032x}", rand::random::<u128>()),
                name,
                zone: String::new(),
                observer: true,
                secret: 0,
            },
            known: Known::default(),
            cluster_id: 0,
            stream: None,
        }
    }

    /// Returns the next change. The first call returns the current state. Fails over to other replicas.
    ///
    /// # Errors
    /// The errors of [`AdminClient`](crate::AdminClient), if no replica answered before the deadline. It may be called
    /// again after an error.
    pub async fn next(&mut self) -> Result<WatchEvent, Error> {
        loop {
            let mut stream = match self.stream.take() {
                Some(stream) => stream,
                None => self.open().await?,
            };
            match stream.answers.message().await {
                Ok(Some(answer)) => {
                    if !matches!(answer.kind, Some(Answer::GoingAway(_))) {
                        let event = self.take(answer, &stream)?;
                        self.stream = Some(stream);
                        if let Some(event) = event {
                            return Ok(event);
                        }
                        continue;
                    }
                }
                Ok(None) => {}
                Err(status) => {
                    let error = Error::from_status("Watch", status);
                    if matches!(error, Error::Invalid(_) | Error::Refused(_)) {
                        return Err(error);
                    }
                }
            }
            sleep(REOPEN_PAUSE).await;
        }
    }

    async fn open(&self) -> Result<OpenStream, Error> {
        let mut requests = None;
        let answers = self
            .cluster
            .call("Watch", Retry::ReadOnly, self.deadline, |channel| {
                let (sender, receiver) = mpsc::channel(REQUESTS_QUEUED_MAX);
                for ask in self.greeting() {
                    // The queue is empty, so it has space for both requests.
                    let _ = sender.try_send(wire::WatchRequest { kind: Some(ask) });
                }
                requests = Some(sender);
                async move {
                    discovery(channel)
                        .watch(ReceiverStream::new(receiver))
                        .await
                }
            })
            .await?;
        match requests {
            Some(requests) => Ok(OpenStream { requests, answers }),
            None => Err(Error::Closed),
        }
    }

    fn greeting(&self) -> [Ask; 2] {
        [
            Ask::Hello(self.hello.clone()),
            Ask::Subscribe(wire::Subscribe {
                service: self.service.clone(),
                known_revision: self.known.revision,
                known_checksum: self.known.checksum,
                // Deltas are not requested, because only few people watch a service.
                ..wire::Subscribe::default()
            }),
        ]
    }

    /// Returns the event of a message, if it has a change.
    fn take(
        &mut self,
        answer: wire::WatchResponse,
        stream: &OpenStream,
    ) -> Result<Option<WatchEvent>, Error> {
        let possibly_stale = answer.possibly_stale;
        match answer.kind {
            Some(Answer::Welcome(welcome)) => {
                let before = std::mem::replace(&mut self.cluster_id, welcome.cluster_id);
                // Revisions of different registries cannot be compared.
                if before != 0 && before != welcome.cluster_id {
                    self.known = Known::default();
                    let [_, subscribe] = self.greeting();
                    let request = wire::WatchRequest {
                        kind: Some(subscribe),
                    };
                    // The queue is empty, so it has space for the request.
                    let _ = stream.requests.try_send(request);
                }
                Ok(None)
            }
            Some(Answer::View(update)) if update.revision > self.known.revision => {
                let view = trimtab_proto::view::decode(&update)
                    .map_err(|error| Error::Malformed(error.to_string()))?;
                self.known = Known {
                    revision: update.revision,
                    checksum: update.checksum,
                    absent: false,
                };
                let view = convert::service_view(view, possibly_stale);
                Ok(Some(WatchEvent::View(view)))
            }
            Some(Answer::Absent(absent)) if absent.revision >= self.known.revision => {
                let told = self.known.absent;
                self.known = Known {
                    revision: absent.revision,
                    checksum: 0,
                    absent: true,
                };
                Ok((!told).then_some(WatchEvent::Absent {
                    service: absent.service,
                    revision: absent.revision,
                }))
            }
            Some(Answer::Revoked(revoked)) => {
                self.cluster.set_revoked(&revoked);
                Ok(None)
            }
            _ => Ok(None),
        }
    }
}
