//! One watch stream as an HTTP body: polls requests, sends updates.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::Stream as _;
use http_body::{Body as HttpBody, Frame};
use tokio_util::sync::WaitForCancellationFutureOwned;
use tonic::body::Body;
use tonic::{Status, Streaming};
use trimtab_proto::v1::{GoingAway, WatchRequest, WatchResponse, watch_response};

use crate::api::Components;
use crate::api::grpc::encoded_messages::{trailers, watch_requests};
use crate::api::grpc::revoked_updates::RevokedUpdates;
use crate::api::grpc::watch_protocol::{ReplicaInfo, Update, WatchStream};
use crate::auth::client_connection::ClientConnection;
use crate::callers::server_state::Subscription;
use crate::convert;
use crate::net::admission::limits::REQUEST_BYTES_MAX;
use crate::net::admission::quota::Permit;

/// Number of callers that a replica can accept in a second without a delay for others.
const RECONNECTS_PER_SECOND: u64 = 5_000;

/// Minimum time over which callers leave a replica that stops.
const RECONNECT_WINDOW_MIN: Duration = Duration::from_millis(100);

/// Maximum time over which callers leave a replica that stops. The other replicas wait 8 seconds
/// for these callers (`CLIENT_RECONNECT_WINDOW`).
const RECONNECT_WINDOW_MAX: Duration = Duration::from_secs(3);

/// Maximum number of requests of one stream that are handled before other tasks can run.
const REQUESTS_PER_POLL: usize = 128;

/// A watch stream as the body of its response. It is dropped when the caller disconnects.
pub(super) struct Session {
    components: Components,
    requests: Streaming<WatchRequest>,
    stream: WatchStream,
    /// The quota for the subscriptions of the stream.
    permit: Permit,
    _server_state: Subscription,
    /// Returns when the caller must leave this connection.
    client_shutdown: Pin<Box<WaitForCancellationFutureOwned>>,
    /// Answers that wait to be sent: at most the answers to the requests of one poll.
    responses: VecDeque<Update>,
    revoked: RevokedUpdates,
    /// The value of `possibly_stale` that the caller was told last.
    sent_cut_off: bool,
    /// Whether the last poll sent an answer and read no requests.
    has_sent: bool,
    /// The status with which the stream ends.
    final_status: Option<Result<(), Status>>,
    is_finished: bool,
}

impl Drop for Session {
    fn drop(&mut self) {
        // The stream counts as broken even if the caller has ended it. The caller may be connecting
        // to another replica, and uses its last view until then.
        self.stream
            .on_disconnect(self.components.cluster.started.elapsed());
    }
}

impl Session {
    pub(super) fn new(
        components: Components,
        client: Arc<ClientConnection>,
        body: Body,
        permit: Permit,
        is_current: bool,
    ) -> Session {
        let client_shutdown = Box::pin(client.shutdown.clone().cancelled_owned());
        let views = Arc::clone(&components.callers.views);
        let callers = Arc::clone(&components.callers.connected);
        let replica = ReplicaInfo {
            replica: components.cluster.id,
            cluster: components.cluster.raft.cluster_id(),
            warmup_remaining: components.cluster.warmup_remaining(),
            restored_from: components.cluster.restored_from(),
            is_current,
        };
        let reports = Arc::clone(&components.callers.reports);
        let stream = WatchStream::new(replica, client, views, callers, reports);

        Session {
            _server_state: components.callers.server_state.subscribe(stream.notifier()),
            stream,
            permit,
            client_shutdown,
            revoked: RevokedUpdates::new(&components),
            sent_cut_off: components.callers.server_state.is_isolated(),
            components,
            has_sent: false,
            requests: watch_requests(body, REQUEST_BYTES_MAX),
            responses: VecDeque::new(),
            final_status: None,
            is_finished: false,
        }
    }

    /// Handles requests. Returns whether there may be more.
    fn handle_requests(&mut self, context: &mut Context<'_>) -> bool {
        for _ in 0..REQUESTS_PER_POLL {
            let request = match Pin::new(&mut self.requests).poll_next(context) {
                Poll::Pending => return false,
                Poll::Ready(Some(Ok(request))) => request,
                Poll::Ready(Some(Err(status))) => {
                    self.final_status = Some(Err(status));
                    return false;
                }
                // The caller has disconnected.
                Poll::Ready(None) => {
                    self.final_status = Some(Ok(()));
                    return false;
                }
            };
            let now = self.components.cluster.started.elapsed();
            let handled = self
                .stream
                .handle_request(now, request)
                .and_then(|response| {
                    self.permit.resize(self.stream.subscriptions())?;
                    Ok(response)
                });
            match handled {
                Ok(response) => self.responses.extend(response.map(Update::owned)),
                Err(status) => {
                    self.final_status = Some(Err(status));
                    return false;
                }
            }
        }
        true
    }

    /// Ends the stream with a goodbye if the replica stops, or if the caller must leave this
    /// connection.
    fn poll_going_away(&mut self, context: &mut Context<'_>) {
        // If the replica stops, all its callers leave together. Otherwise only this caller does.
        let leaving_callers = if self.components.callers.server_state.is_stopping() {
            self.components.callers.connected.count()
        } else if self.client_shutdown.as_mut().poll(context).is_ready() {
            1
        } else {
            return;
        };

        if self.final_status.is_none() {
            let going_away = watch_response::Kind::GoingAway(going_away_message(leaving_callers));
            self.responses.push_back(Update::owned(going_away));
            self.final_status = Some(Ok(()));
        }
    }

    /// The next answer.
    fn poll_response(&mut self, context: &mut Context<'_>) -> Poll<Bytes> {
        if self.stream.has_sent_welcome()
            && let Some(revoked) = self.revoked.next()
        {
            let revoked = watch_response::Kind::Revoked(revoked);
            self.responses.push_back(Update::owned(revoked));
        }

        let is_isolated = self.components.callers.server_state.is_isolated();
        if let Some(response) = self.responses.pop_front() {
            self.sent_cut_off = is_isolated;
            return Poll::Ready(response.framed(is_isolated));
        }

        // The caller learns at once that its views may be stale, or no longer are, even if no
        // service has changed.
        if is_isolated != self.sent_cut_off {
            self.sent_cut_off = is_isolated;
            let staleness_update = WatchResponse {
                kind: None,
                possibly_stale: is_isolated,
            };
            return Poll::Ready(convert::frame(&staleness_update));
        }

        self.stream
            .poll_update(context)
            .map(|update| update.framed(is_isolated))
    }
}

impl HttpBody for Session {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        if this.is_finished {
            return Poll::Ready(None);
        }

        // The waker is set before anything is read, so that a later change wakes this task.
        this.stream.notifier().set_waker(context);
        this.poll_going_away(context);

        // Most wake-ups are for a change of a service, so an update is sent before the requests are
        // polled, which takes the lock of the connection. The next poll skips this step, so that a
        // steady flow of updates cannot keep the requests from being read.
        if this.final_status.is_none() {
            if this.has_sent {
                this.has_sent = false;
            } else if let Poll::Ready(bytes) = this.poll_response(context) {
                this.has_sent = true;
                return Poll::Ready(Some(Ok(Frame::data(bytes))));
            }
        }

        let has_more_requests = this.final_status.is_none() && this.handle_requests(context);

        // A stream that ends still sends the answers that are waiting, but no further updates.
        let can_send = this.final_status.is_none() || !this.responses.is_empty();
        if can_send && let Poll::Ready(bytes) = this.poll_response(context) {
            return Poll::Ready(Some(Ok(Frame::data(bytes))));
        }

        if let Some(final_status) = this.final_status.take() {
            this.is_finished = true;
            return Poll::Ready(Some(Ok(Frame::trailers(trailers(final_status)))));
        }
        if has_more_requests {
            context.waker().wake_by_ref();
        }
        Poll::Pending
    }

    fn is_end_stream(&self) -> bool {
        self.is_finished
    }
}

/// Spreads the reconnects of this number of callers over time.
fn going_away_message(callers: usize) -> GoingAway {
    let millis = callers as u64 * 1_000 / RECONNECTS_PER_SECOND;
    let within = Duration::from_millis(millis).clamp(RECONNECT_WINDOW_MIN, RECONNECT_WINDOW_MAX);
    GoingAway {
        reconnect_within: Some(convert::duration(within)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reconnects_are_spread_over_at_most_three_seconds() {
        let within = |callers| going_away_message(callers).reconnect_within;
        let millis = |millis| Some(convert::duration(Duration::from_millis(millis)));
        assert_eq!(within(0), millis(100));
        assert_eq!(within(5_000), millis(1_000));
        assert_eq!(within(1_000_000), millis(3_000));
    }
}
