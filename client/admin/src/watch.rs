//! Watches the view of a service, as callers receive it.

use std::time::{Duration, Instant};

use serde::Serialize;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use trimtab_client_core::watch::protocol::DisconnectReason;
use trimtab_client_core::watch::reconnect::Reconnect;
use trimtab_proto::v1 as wire;
use trimtab_proto::v1::watch_request::Kind as RequestKind;
use trimtab_proto::v1::watch_response::Kind as ResponseKind;
use trimtab_proto::view::ServiceView;

use crate::stubs::discovery;
use trimtab_client::Error;
use trimtab_client::registry::{ConnectionId, Replicas, Retry};

/// The maximum number of queued requests: hello, subscribe, another subscribe after a change of the
/// registry, and the acks of a link, which can confirm many changes at once.
const REQUESTS_QUEUED_MAX: usize = 256;

/// How long to use a replica without a leader before the other replicas are tried again.
const STALE_TIMEOUT: Duration = Duration::from_secs(5);

/// A change of the watched service.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum WatchEvent {
    /// The new view.
    View(Box<ServiceView>),
    /// The service is not registered.
    Absent {
        /// The name of the service.
        service: String,
        /// The revision of the registry.
        revision: u64,
    },
    /// No replica with a leader was found, or one was found again.
    Staleness {
        /// Whether the last view may be old from now on.
        possibly_stale: bool,
    },
}

/// Watches one service. Unless it is a link, it does not count as a caller, so no change waits for
/// it.
#[derive(Debug)]
pub struct ServiceWatch {
    cluster: Replicas,
    timeout: Duration,
    service: String,
    hello: wire::Hello,
    /// The newest view or absence that was returned.
    known: KnownState,
    /// The revision that a link has confirmed. 0: none.
    acked_revision: u64,
    /// The id of the cluster that `known` came from; 0: nothing is known.
    cluster_id: u64,
    stream: Option<OpenStream>,
    reconnect: Reconnect,
    /// Whether the last message that was used came from a replica without a leader.
    is_stale: bool,
    /// The value of the last [`WatchEvent::Staleness`].
    reported_stale: bool,
}

/// Identifies a view, or the absence of the service, so that a replica need not send it again.
#[derive(Debug, Default, Clone, Copy)]
struct KnownState {
    revision: u64,
    checksum: u64,
    absent: bool,
}

#[derive(Debug)]
struct OpenStream {
    requests: mpsc::Sender<wire::WatchRequest>,
    responses: Streaming<wire::WatchResponse>,
    connection: ConnectionId,
    /// Whether the replica had a leader at some time during this stream.
    had_leader: bool,
}

impl ServiceWatch {
    pub(crate) fn new(cluster: Replicas, timeout: Duration, service: String, name: String) -> Self {
        Self {
            reconnect: Reconnect::new(cluster.endpoints().count()),
            is_stale: false,
            reported_stale: false,
            cluster,
            timeout,
            service,
            hello: wire::Hello {
                caller_id: format!("watch-{:032x}", rand::random::<u128>()),
                name,
                zone: String::new(),
                observer: true,
                is_link: false,
                secret: 0,
                part_of: String::new(),
            },
            known: KnownState::default(),
            acked_revision: 0,
            cluster_id: 0,
            stream: None,
        }
    }

    /// Makes this watch count as a link: changes of the service then wait for [`Self::confirm`],
    /// for 8 seconds at most. Call it before [`Self::next`].
    #[must_use]
    pub fn into_link(mut self) -> Self {
        self.hello.observer = false;
        self.hello.is_link = true;
        self.hello.secret = rand::random::<u64>().max(1);
        self
    }

    /// The revision of the last view or absence that [`Self::next`] has returned; 0 before the
    /// first one.
    pub fn revision(&self) -> u64 {
        self.known.revision
    }

    /// Confirms all changes up to an earlier value of [`Self::revision`].
    pub fn confirm(&mut self, revision: u64) {
        // The revisions begin again if the registry has lost its data. A revision from before that
        // must not confirm changes that this watch has not seen.
        self.acked_revision = revision.min(self.known.revision);
        if let Some(stream) = &self.stream {
            self.send_ack(stream);
        }
    }

    fn send_ack(&self, stream: &OpenStream) {
        let ack = wire::Ack {
            service: self.service.clone(),
            revision: self.acked_revision,
        };
        // If the queue is full, the connection is broken, and the next one repeats the ack.
        let _ = stream.requests.try_send(wire::WatchRequest {
            kind: Some(RequestKind::Ack(ack)),
        });
    }

    /// Returns the next change. The first call returns the current state. Fails over to other
    /// replicas. It is cancel safe: if the future is dropped, no change is lost and the stream
    /// stays open.
    ///
    /// # Errors
    /// The errors of [`AdminClient`](crate::AdminClient), if no replica answered before the
    /// deadline. [`Error::Malformed`]: a view is not valid. It may be called again after an error.
    pub async fn next(&mut self) -> Result<WatchEvent, Error> {
        loop {
            if self.is_stale != self.reported_stale {
                self.reported_stale = self.is_stale;
                let possibly_stale = self.is_stale;
                return Ok(WatchEvent::Staleness { possibly_stale });
            }

            let Some(stream) = &mut self.stream else {
                self.stream = Some(self.open().await?);
                continue;
            };
            let received = stream.receive(self.is_stale, &self.reconnect).await;

            // Only a stream that has delivered a valid message is put back.
            let stream = self.stream.take().ok_or(Error::Closed)?;
            match received? {
                Ok(response) => {
                    self.is_stale = response.possibly_stale;
                    let event = self.on_response(response, &stream)?;
                    self.stream = Some(stream);
                    if let Some(event) = event {
                        return Ok(event);
                    }
                }
                Err(reason) => {
                    self.cluster.fail_over(stream.connection);
                    drop(stream);

                    // The position of the replica matters only in the search for a known cluster,
                    // which this watch does not make.
                    let at = (0, Instant::now());
                    let was_established = true;
                    let delay = self.reconnect.on_disconnect(
                        at,
                        &reason,
                        was_established,
                        &mut rand::rng(),
                    );
                    sleep(delay.unwrap_or_default()).await;
                }
            }
        }
    }

    async fn open(&self) -> Result<OpenStream, Error> {
        let mut requests = None;
        let (responses, connection) = self
            .cluster
            .open("Watch", Retry::ReadOnly, self.timeout, |channel| {
                let (sender, receiver) = mpsc::channel(REQUESTS_QUEUED_MAX);
                for kind in self.initial_requests() {
                    // The queue is empty, so it has space for both requests.
                    let _ = sender.try_send(wire::WatchRequest { kind: Some(kind) });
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
            Some(requests) => Ok(OpenStream {
                requests,
                responses,
                connection,
                had_leader: false,
            }),
            None => Err(Error::Closed),
        }
    }

    fn initial_requests(&self) -> [RequestKind; 2] {
        [
            RequestKind::Hello(self.hello.clone()),
            RequestKind::Subscribe(wire::Subscribe {
                service: self.service.clone(),
                known_revision: self.known.revision,
                known_checksum: self.known.checksum,
                // Deltas are not requested, because only few people watch a service.
                ..wire::Subscribe::default()
            }),
        ]
    }

    /// Returns the event of a message, if it has a change.
    fn on_response(
        &mut self,
        response: wire::WatchResponse,
        stream: &OpenStream,
    ) -> Result<Option<WatchEvent>, Error> {
        let possibly_stale = response.possibly_stale;
        match response.kind {
            Some(ResponseKind::Welcome(welcome)) => {
                let before = std::mem::replace(&mut self.cluster_id, welcome.cluster_id);
                // Revisions of different registries cannot be compared. So the watch forgets its
                // revision, and subscribes again to get the whole view.
                if before != 0 && before != welcome.cluster_id {
                    self.known = KnownState::default();
                    self.acked_revision = 0;

                    let [_, subscribe] = self.initial_requests();
                    let request = wire::WatchRequest {
                        kind: Some(subscribe),
                    };
                    // The queue is empty, so it has space for the request.
                    let _ = stream.requests.try_send(request);
                }
                Ok(None)
            }
            Some(ResponseKind::View(update)) if update.revision > self.known.revision => {
                let view = trimtab_proto::view::decode(&update)
                    .map_err(|error| Error::Malformed(error.to_string()))?;
                self.known = KnownState {
                    revision: update.revision,
                    checksum: update.checksum,
                    absent: false,
                };

                let view = ServiceView {
                    view,
                    possibly_stale,
                };
                Ok(Some(WatchEvent::View(Box::new(view))))
            }
            Some(ResponseKind::Absent(absent)) if absent.revision >= self.known.revision => {
                let was_absent = self.known.absent;
                self.known = KnownState {
                    revision: absent.revision,
                    checksum: 0,
                    absent: true,
                };
                Ok((!was_absent).then_some(WatchEvent::Absent {
                    service: absent.service,
                    revision: absent.revision,
                }))
            }
            // After a reconnect, the replica does not know the last ack.
            Some(ResponseKind::Unchanged(_)) if self.acked_revision > 0 => {
                self.send_ack(stream);
                Ok(None)
            }
            Some(ResponseKind::Revoked(revoked)) => {
                self.cluster.set_revoked(&revoked);
                Ok(None)
            }
            _ => Ok(None),
        }
    }
}

impl OpenStream {
    /// Returns the next message. The inner error is a reason to use another replica. The outer
    /// error goes to the caller, because the registry has refused the watch itself.
    async fn receive(
        &mut self,
        is_stale: bool,
        reconnect: &Reconnect,
    ) -> Result<Result<wire::WatchResponse, DisconnectReason>, Error> {
        // A replica without a leader is left after a silence, to look for one that has a leader.
        let receive_timeout = if is_stale {
            STALE_TIMEOUT
        } else {
            Duration::MAX
        };
        let response = match timeout(receive_timeout, self.responses.message()).await {
            Ok(Ok(Some(response))) => response,
            Ok(Ok(None)) => return Ok(Err(DisconnectReason::GoingAway(None))),
            Ok(Err(status)) => {
                return match Error::from_status("Watch", status) {
                    error @ (Error::Invalid(_) | Error::Rejected(_)) => Err(error),
                    error => Ok(Err(DisconnectReason::Broken(error.to_string()))),
                };
            }
            Err(_) => return Ok(Err(DisconnectReason::Stale)),
        };

        self.had_leader |= !response.possibly_stale;
        if matches!(response.kind, Some(ResponseKind::GoingAway(_))) {
            return Ok(Err(DisconnectReason::GoingAway(None)));
        }
        if !response.possibly_stale {
            return Ok(Ok(response));
        }

        // The replica has no leader. If it has just lost it, another replica may still have one.
        if self.had_leader {
            return Ok(Err(DisconnectReason::LostLeader));
        }
        let accepts_stale = reconnect.accepted(Instant::now()).stale;
        if accepts_stale {
            Ok(Ok(response))
        } else {
            Ok(Err(DisconnectReason::Stale))
        }
    }
}
