//! Drives a watch stream from its HTTP response body, reading requests and sending updates.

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
use crate::api::grpc::encoded_messages::{decode_watch_requests, trailers};
use crate::api::grpc::revoked_updates::RevokedUpdates;
use crate::api::grpc::watch_protocol::{ReplicaInfo, Update, WatchStream};
use crate::auth::client_connection::ClientConnection;
use crate::callers::server_state::Subscription;
use crate::convert;
use crate::net::admission::limits::REQUEST_BYTES_MAX;
use crate::net::admission::quota::Permit;

/// The reconnect rate that a replica can absorb without delaying other clients.
const RECONNECTS_PER_SECOND: u64 = 5_000;

/// Minimum window over which to spread reconnects during shutdown.
const RECONNECT_WINDOW_MIN: Duration = Duration::from_millis(100);

/// Maximum period over which callers spread their reconnects when this replica shuts down. Other
/// replicas wait 8 seconds for those callers (`CLIENT_RECONNECT_WINDOW`), so this must not be any
/// longer.
const RECONNECT_WINDOW_MAX: Duration = Duration::from_secs(3);

/// How many requests a stream handles before yielding to other tasks.
const REQUESTS_PER_POLL: usize = 128;

/// A watch stream's response body, dropped when the caller disconnects.
pub(super) struct Session {
    components: Components,
    requests: Streaming<WatchRequest>,
    stream: WatchStream,
    /// Charges the stream's subscriptions to the client's quota.
    permit: Permit,
    /// Held so that the stream wakes when the replica becomes isolated or starts shutting down.
    _server_state: Subscription,
    /// Completes when the server wants to close this connection.
    client_shutdown: Pin<Box<WaitForCancellationFutureOwned>>,
    /// Queued responses, such as the welcome and going-away messages. View updates aren't queued.
    responses: VecDeque<Update>,
    revoked: RevokedUpdates,
    /// The last `possibly_stale` value sent to the caller.
    sent_stale: bool,
    /// Whether the last poll sent a response without reading any requests.
    took_fast_path: bool,
    /// The status to send in the trailers, set once the stream starts closing.
    final_status: Option<Result<(), Status>>,
    is_finished: bool,
}

/// The reason that [`Session::handle_requests`] returned.
enum Requests {
    /// No requests are queued. The task will be woken when one arrives.
    Exhausted,
    /// The per-poll limit was reached, so more requests may be queued.
    LimitReached,
    /// The caller has closed the stream.
    Closed,
}

impl Drop for Session {
    fn drop(&mut self) {
        // Treat even a clean close as a broken stream, because the caller may still be using its
        // last view while it connects to another replica.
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
            sent_stale: components.callers.server_state.is_isolated(),
            components,
            took_fast_path: false,
            requests: decode_watch_requests(body, REQUEST_BYTES_MAX),
            responses: VecDeque::new(),
            final_status: None,
            is_finished: false,
        }
    }

    /// Handles up to [`REQUESTS_PER_POLL`] queued requests.
    fn handle_requests(&mut self, context: &mut Context<'_>) -> Result<Requests, Status> {
        for _ in 0..REQUESTS_PER_POLL {
            let request = match Pin::new(&mut self.requests).poll_next(context) {
                Poll::Pending => return Ok(Requests::Exhausted),
                Poll::Ready(Some(request)) => request?,
                Poll::Ready(None) => return Ok(Requests::Closed),
            };

            let now = self.components.cluster.started.elapsed();
            let response = self.stream.handle_request(now, request)?;
            self.permit.resize(self.stream.subscriptions())?;
            self.responses.extend(response.map(Update::owned));
        }
        Ok(Requests::LimitReached)
    }

    /// Queues a `GoingAway` and ends the stream if the replica or connection is shutting down.
    fn poll_going_away(&mut self, context: &mut Context<'_>) {
        // Count the callers that are about to reconnect, which determines how widely they spread
        // their attempts. A replica shutdown affects all of them, and a closing connection only
        // one.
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

    /// Polls for the next encoded response.
    fn poll_response(&mut self, context: &mut Context<'_>) -> Poll<Bytes> {
        if self.stream.has_sent_welcome()
            && let Some(revoked) = self.revoked.take_update()
        {
            let revoked = watch_response::Kind::Revoked(revoked);
            self.responses.push_back(Update::owned(revoked));
        }

        let is_isolated = self.components.callers.server_state.is_isolated();
        if let Some(response) = self.responses.pop_front() {
            self.sent_stale = is_isolated;
            return Poll::Ready(response.framed(is_isolated));
        }

        // Tell the caller as soon as staleness changes, even if there's no update to send.
        if is_isolated != self.sent_stale {
            self.sent_stale = is_isolated;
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

        // Register the waker before reading any state, to avoid a lost wakeup.
        this.stream.notifier().set_waker(context);
        this.poll_going_away(context);

        // Polling for requests takes the connection lock, and most wakeups are for service changes,
        // so try sending an update first. Never take this fast path twice in a row, or a steady
        // flow of updates could starve requests.
        if this.final_status.is_none() {
            if this.took_fast_path {
                this.took_fast_path = false;
            } else if let Poll::Ready(bytes) = this.poll_response(context) {
                this.took_fast_path = true;
                return Poll::Ready(Some(Ok(Frame::data(bytes))));
            }
        }

        let mut has_more_requests = false;
        if this.final_status.is_none() {
            match this.handle_requests(context) {
                Ok(Requests::Exhausted) => {}
                Ok(Requests::LimitReached) => has_more_requests = true,
                Ok(Requests::Closed) => this.final_status = Some(Ok(())),
                Err(status) => this.final_status = Some(Err(status)),
            }
        }

        // A closing stream flushes its queued responses but sends no more updates.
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

/// Builds a `GoingAway` whose reconnect window scales with the number of departing callers.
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
