//! Watches a service's view as callers see it.

use std::time::{Duration, Instant};

use serde::Serialize;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use trimtab_client_core::watch::protocol::DisconnectReason;
use trimtab_client_core::watch::reconnect::{Disconnect, Reconnect};
use trimtab_proto::v1 as wire;
use trimtab_proto::v1::watch_request::Kind as RequestKind;
use trimtab_proto::v1::watch_response::Kind as ResponseKind;
use trimtab_proto::view::ServiceView;

use crate::stubs::discovery;
use trimtab_client::Error;
use trimtab_client::registry::{ConnectionId, Replicas, Retry};

/// Send queue capacity. The queue holds `Hello` and up to two `Subscribe` requests. If the watch is
/// a link, the queue also holds acks, which can come in bursts.
const REQUESTS_QUEUED_MAX: usize = 256;

/// How long to wait on a leaderless replica before trying the others again.
const STALE_TIMEOUT: Duration = Duration::from_secs(5);

/// A change to the watched service.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
#[non_exhaustive]
pub enum WatchEvent {
    /// The new view.
    View(Box<ServiceView>),
    /// The service is not registered.
    #[non_exhaustive]
    Absent {
        /// The service name.
        service: String,
        /// The registry's revision.
        revision: u64,
    },
    /// The watch fell back to a leaderless replica, or recovered.
    #[non_exhaustive]
    Staleness {
        /// Whether the current view may be stale.
        possibly_stale: bool,
    },
}

/// A watch on one service.
///
/// By default, the watch is an observer: it doesn't count as a caller, and changes don't wait for
/// its acks. See [`Self::into_link`].
#[derive(Debug)]
pub struct ServiceWatch {
    cluster: Replicas,
    timeout: Duration,
    service: String,
    hello: wire::Hello,
    /// The state that `next` last returned.
    last_state: KnownState,
    /// The last revision acknowledged with `confirm`, or 0 if none.
    acked_revision: u64,
    /// The cluster that `last_state` came from, or 0 before the first connection.
    cluster_id: u64,
    stream: Option<OpenStream>,
    reconnect: Reconnect,
    /// Whether the last accepted message came from a leaderless replica.
    is_stale: bool,
    /// The value of the last [`WatchEvent::Staleness`].
    reported_stale: bool,
}

/// Identifies the state that the watch already has, so that replicas can skip resending it.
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
    /// Whether the replica has had a leader at any point since the stream opened.
    had_leader: bool,
}

/// The result of waiting for a message from a replica.
enum Received {
    Response(Box<wire::WatchResponse>),
    /// This replica is unusable, so the watch should try another.
    FailOver(DisconnectReason),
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
            last_state: KnownState::default(),
            acked_revision: 0,
            cluster_id: 0,
            stream: None,
        }
    }

    /// Turns this watch into a link, so that changes to the service wait up to 8 seconds for
    /// [`Self::confirm`].
    ///
    /// Must be called before [`Self::next`].
    #[must_use]
    pub fn into_link(mut self) -> Self {
        self.hello.observer = false;
        self.hello.is_link = true;
        self.hello.secret = rand::random::<u64>().max(1);
        self
    }

    /// Returns the latest revision that [`Self::next`] has received, or 0 if there is none yet.
    pub fn revision(&self) -> u64 {
        self.last_state.revision
    }

    /// Acknowledges all changes up to `revision`, a value obtained from [`Self::revision`].
    pub fn confirm(&mut self, revision: u64) {
        // Revisions restart if the registry loses its data. Clamp the value so that a revision from
        // the old cluster can't acknowledge changes that this watch hasn't seen.
        self.acked_revision = revision.min(self.last_state.revision);
        if let Some(stream) = &self.stream {
            self.send_ack(stream);
        }
    }

    fn send_ack(&self, stream: &OpenStream) {
        let ack = wire::Ack {
            service: self.service.clone(),
            revision: self.acked_revision,
        };
        // A full queue means the connection is dead. The ack is resent after reconnecting.
        let _ = stream.requests.try_send(wire::WatchRequest {
            kind: Some(RequestKind::Ack(ack)),
        });
    }

    /// Returns the current state on the first call, and the next change on later calls.
    ///
    /// Fails over between replicas automatically.
    ///
    /// # Errors
    /// Returns [`Error::Malformed`] if a view is invalid, or one of the [common
    /// errors](crate::AdminClient#errors) if no replica responds in time. The watch remains usable
    /// after an error.
    ///
    /// # Cancel safety
    /// Cancel safe. Dropping the future doesn't lose a change or close the stream.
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

            // Take the stream so that any error drops it. It's restored after a valid message.
            let stream = self.stream.take().ok_or(Error::Closed)?;
            match received? {
                Received::Response(response) => {
                    self.is_stale = response.possibly_stale;
                    let event = self.on_response(*response, &stream)?;
                    self.stream = Some(stream);
                    if let Some(event) = event {
                        return Ok(event);
                    }
                }
                Received::FailOver(reason) => {
                    self.cluster.fail_over(stream.connection);
                    drop(stream);

                    let delay = self.record_disconnect(&reason);
                    sleep(delay).await;
                }
            }
        }
    }

    /// Records a disconnect and returns how long to wait before reconnecting.
    fn record_disconnect(&mut self, reason: &DisconnectReason) -> Duration {
        // The `position` is a placeholder. `Reconnect` only needs it when searching the endpoints
        // for a specific cluster, and this watch accepts any cluster.
        let disconnect = Disconnect {
            position: 0,
            at: Instant::now(),
            reason,
            was_established: true,
        };
        let delay = self.reconnect.on_disconnect(disconnect, &mut rand::rng());
        delay.unwrap_or_default()
    }

    async fn open(&self) -> Result<OpenStream, Error> {
        let mut requests = None;
        let (responses, connection) = self
            .cluster
            .open("Watch", Retry::ReadOnly, self.timeout, |channel| {
                let (sender, receiver) = mpsc::channel(REQUESTS_QUEUED_MAX);
                for kind in self.initial_requests() {
                    // A new queue always has room for both requests.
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
                known_revision: self.last_state.revision,
                known_checksum: self.last_state.checksum,
                // Admin watches are rare, so deltas aren't worth supporting.
                ..wire::Subscribe::default()
            }),
        ]
    }

    /// Handles a response, returning an event if the service changed.
    fn on_response(
        &mut self,
        response: wire::WatchResponse,
        stream: &OpenStream,
    ) -> Result<Option<WatchEvent>, Error> {
        let possibly_stale = response.possibly_stale;
        match response.kind {
            Some(ResponseKind::Welcome(welcome)) => {
                let previous_cluster_id =
                    std::mem::replace(&mut self.cluster_id, welcome.cluster_id);
                // If the cluster ID has changed, our revision can't be compared with the new
                // cluster's. Reset and resubscribe to get a full view.
                if previous_cluster_id != 0 && previous_cluster_id != welcome.cluster_id {
                    self.last_state = KnownState::default();
                    self.acked_revision = 0;

                    let [_, subscribe] = self.initial_requests();
                    let request = wire::WatchRequest {
                        kind: Some(subscribe),
                    };
                    // The initial requests have been sent, so the queue has room.
                    let _ = stream.requests.try_send(request);
                }
                Ok(None)
            }
            Some(ResponseKind::View(update)) if update.revision > self.last_state.revision => {
                let view = trimtab_proto::view::decode(&update)
                    .map_err(|error| Error::Malformed(error.to_string()))?;
                self.last_state = KnownState {
                    revision: update.revision,
                    checksum: update.checksum,
                    absent: false,
                };

                let view = ServiceView::new(view, possibly_stale);
                Ok(Some(WatchEvent::View(Box::new(view))))
            }
            Some(ResponseKind::Absent(absent)) if absent.revision >= self.last_state.revision => {
                let was_absent = self.last_state.absent;
                self.last_state = KnownState {
                    revision: absent.revision,
                    checksum: 0,
                    absent: true,
                };
                if was_absent {
                    return Ok(None);
                }
                Ok(Some(WatchEvent::Absent {
                    service: absent.service,
                    revision: absent.revision,
                }))
            }
            // Resend the last ack, which the replica doesn't have after a reconnect.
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
    /// Receives the next message.
    ///
    /// # Errors
    /// Fails if the registry rejected the watch, in which case failing over won't help.
    async fn receive(&mut self, is_stale: bool, reconnect: &Reconnect) -> Result<Received, Error> {
        // Time out on a leaderless replica, so that the watch keeps looking for a healthy one.
        let receive_timeout = if is_stale {
            STALE_TIMEOUT
        } else {
            Duration::MAX
        };
        let response = match timeout(receive_timeout, self.responses.message()).await {
            Ok(Ok(Some(response))) => response,
            Ok(Ok(None)) => return Ok(Received::FailOver(DisconnectReason::GoingAway(None))),
            Ok(Err(status)) => {
                return match Error::from_status("Watch", status) {
                    error @ (Error::Invalid(_) | Error::Rejected(_)) => Err(error),
                    error => Ok(Received::FailOver(DisconnectReason::Broken(
                        error.to_string(),
                    ))),
                };
            }
            Err(_) => return Ok(Received::FailOver(DisconnectReason::Stale)),
        };

        self.had_leader |= !response.possibly_stale;
        if matches!(response.kind, Some(ResponseKind::GoingAway(_))) {
            return Ok(Received::FailOver(DisconnectReason::GoingAway(None)));
        }
        if !response.possibly_stale {
            return Ok(Received::Response(Box::new(response)));
        }

        // This replica has no leader. If it had a leader earlier, fail over, because other replicas
        // may be unaffected.
        if self.had_leader {
            return Ok(Received::FailOver(DisconnectReason::LostLeader));
        }
        let accepts_stale = reconnect.accepted(Instant::now()).stale;
        if accepts_stale {
            Ok(Received::Response(Box::new(response)))
        } else {
            Ok(Received::FailOver(DisconnectReason::Stale))
        }
    }
}
