//! A response body that enforces the deadline and records the request's outcome.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Uri, Version, response};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use tokio::time::{Instant, Sleep, sleep_until};
use tower::BoxError;
use trimtab_proto::requests;

use crate::call::classify::{self, is_grpc};
use crate::call::deadline::CallDeadline;
use crate::call::status_details::strip_invalid_details;
use crate::endpoint::failure::classify_error;
use crate::endpoint::{Connection, InFlight, Outcome};
use crate::request_error::RequestError;
use crate::service::ServiceChannel;

/// The shortest write timeout that we expect a server to use.
const SERVER_WRITE_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// A streaming response body. The request counts as in flight until this completes or is dropped.
pub struct ResponseBody {
    inner: Incoming,
    /// The request's URI, for error messages.
    uri: Uri,
    /// `None` once the outcome has been recorded.
    in_flight: Option<InFlight>,
    /// Keeps load reporting alive until the request completes.
    channel: Arc<ServiceChannel>,
    /// The outcome, if the response headers already determined it.
    outcome: Option<Outcome>,
    /// Whether this is a gRPC response, which ends with a status in its trailers.
    is_grpc: bool,
    version: Version,
    deadline: Option<CallDeadline>,
    /// Timer for `deadline`. Created lazily, because most bodies arrive along with the headers.
    timer: Option<Pin<Box<Sleep>>>,
    /// Only tracked if an end user may be setting the pace.
    pauses: Option<Pauses>,
}

/// The time that the application has spent not reading a response body.
struct Pauses {
    total: Duration,
    longest: Duration,
    paused_since: Option<Instant>,
}

impl ResponseBody {
    pub(crate) fn new(
        inner: Incoming,
        head: &response::Parts,
        uri: Uri,
        channel: Arc<ServiceChannel>,
        mut in_flight: InFlight,
        deadline: Option<CallDeadline>,
    ) -> Self {
        // HTTP callers often check the status and drop the body unread. Default the outcome to
        // success, so that dropping the body doesn't count as a cancellation.
        let is_grpc = is_grpc(&head.headers);
        in_flight.set_outcome(if is_grpc {
            Outcome::Canceled
        } else {
            Outcome::Success
        });

        Self {
            inner,
            uri,
            channel,
            in_flight: Some(in_flight),
            outcome: None,
            is_grpc,
            version: head.version,
            deadline,
            timer: None,
            pauses: None,
        }
    }

    /// Excuses the instance for a timeout or truncation that slow reading may have caused.
    pub(crate) fn track_pauses(&mut self) {
        self.pauses = Some(Pauses {
            total: Duration::ZERO,
            longest: Duration::ZERO,
            paused_since: Some(Instant::now()),
        });
    }

    /// Polls for the next frame. The application is paused from each frame until its next poll.
    fn poll_inner(&mut self, cx: &mut Context<'_>) -> Poll<Option<PolledFrame>> {
        let polled = Pin::new(&mut self.inner).poll_frame(cx);
        if let Some(pauses) = &mut self.pauses {
            let now = Instant::now();
            let pause = now.saturating_duration_since(pauses.paused_since.unwrap_or(now));
            pauses.total += pause;
            pauses.longest = pauses.longest.max(pause);
            pauses.paused_since = polled.is_ready().then_some(now);
        }
        polled
    }

    /// Returns `true` if pauses used up half of the timeout, or one was long enough for the server
    /// to give up.
    fn was_read_slowly(&self) -> bool {
        let Some(pauses) = &self.pauses else {
            return false;
        };
        let half_timeout = self.deadline.map(|deadline| deadline.timeout / 2);
        pauses.longest >= SERVER_WRITE_TIMEOUT_MIN
            || half_timeout.is_some_and(|limit| pauses.total >= limit)
    }

    /// Sets the outcome determined by the headers. The request stays in flight if a body follows.
    pub(crate) fn set_outcome(&mut self, outcome: Outcome) {
        self.outcome = Some(outcome);
        if self.inner.is_end_stream() {
            self.end(outcome);
        } else if let Some(in_flight) = &mut self.in_flight {
            in_flight.set_outcome(outcome);
        }
    }

    /// Keeps the request in flight until `closed` resolves, for upgrades such as WebSockets.
    pub(crate) fn end_request_after(&mut self, closed: impl Future<Output = ()> + Send + 'static) {
        let in_flight = self.in_flight.take();
        let channel = Arc::clone(&self.channel);
        self.channel.runtime().spawn(async move {
            closed.await;
            // Dropping the channel can trigger the final load report, so record the request first.
            drop(in_flight);
            drop(channel);
        });
    }

    /// Records the outcome. The rest of the body can still be read.
    fn end(&mut self, outcome: Outcome) {
        if let Some(in_flight) = self.in_flight.take() {
            in_flight.end(self.outcome.unwrap_or(outcome));
        }
    }

    /// Records this status and outcome, unless the headers already determined them.
    fn end_with_status(&mut self, status: requests::Status, outcome: Outcome) {
        if self.outcome.is_none()
            && let Some(in_flight) = &mut self.in_flight
        {
            in_flight.call.status = status;
        }
        self.end(outcome);
    }

    /// Completes the request with the status from its trailers.
    fn on_trailers(&mut self, trailers: &mut HeaderMap) {
        strip_invalid_details(trailers);
        let Some(in_flight) = &mut self.in_flight else {
            return;
        };

        in_flight.call.end_body();
        let head = in_flight.call.status;
        let (status, outcome) =
            classify::response_end(head, Some(trailers), self.is_grpc, self.deadline);
        classify::map_cancel_to_deadline_exceeded(trailers, self.deadline);
        self.end_with_status(status, outcome);
    }

    /// Records a data frame. For plain HTTP, the last frame completes the request.
    fn on_data(&mut self, data: &Bytes) {
        let Some(in_flight) = &mut self.in_flight else {
            return;
        };

        in_flight.call.add_body(data);
        if self.inner.is_end_stream() {
            in_flight.call.end_body();
            if !self.is_grpc {
                self.end(Outcome::Success);
            }
        }
    }

    /// Returns the instance's address, or an empty string once the request has completed.
    fn address(&self) -> String {
        let endpoint = self.in_flight.as_ref().map(InFlight::endpoint);
        endpoint.map_or_else(String::new, |endpoint| {
            endpoint.connection.address().to_string()
        })
    }

    /// Returns `true` if the deadline has expired. The deadline applies both while waiting for the
    /// instance and while the application is slowly reading the body.
    fn is_past_deadline(
        &mut self,
        polled: &Poll<Option<PolledFrame>>,
        cx: &mut Context<'_>,
    ) -> bool {
        let Some(deadline) = self.deadline else {
            return false;
        };
        match polled {
            Poll::Pending => {
                let sleep = || Box::pin(sleep_until(deadline.expires_at));
                let timer = self.timer.get_or_insert_with(sleep);
                timer.as_mut().poll(cx).is_ready()
            }
            Poll::Ready(Some(Ok(frame))) => {
                frame.is_data() && deadline.expires_at <= Instant::now()
            }
            Poll::Ready(_) => false,
        }
    }

    /// Records the outcome and returns a deadline error.
    fn end_with_timeout(&mut self, status: requests::Status, outcome: Outcome) -> RequestError {
        let address = self.address();
        let service = self.channel.service();
        let waiting_for = format!("the response body from {service} at {address}");
        let after = self
            .deadline
            .take()
            .map_or(Duration::ZERO, |deadline| deadline.timeout);

        self.end_with_status(status, outcome);
        RequestError::timeout(after, waiting_for).with_url(&self.uri)
    }

    /// Records the outcome and returns an error for the truncated response.
    fn end_with_error(&mut self, outcome: Outcome, cause: BoxError) -> RequestError {
        let service = self.channel.service();
        let message = format!("incomplete response from {service} at {}", self.address());

        if self.was_read_slowly() {
            self.end_with_status(requests::Status::STREAM_CLOSED, Outcome::Success);
        } else {
            self.end(outcome);
        }
        RequestError::transport(message, cause).with_url(&self.uri)
    }
}

type PolledFrame = Result<Frame<Bytes>, hyper::Error>;

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = RequestError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, RequestError>>> {
        let this = &mut *self;
        let polled = this.poll_inner(cx);

        if this.is_past_deadline(&polled, cx) {
            let error = match polled {
                // The instance didn't finish the response in time.
                Poll::Pending if !this.was_read_slowly() => {
                    this.end_with_timeout(requests::Status::TIMEOUT, Outcome::Failure)
                }
                // Data was available, or the application has been reading too slowly. Don't blame
                // the instance.
                _ => this.end_with_timeout(requests::Status::STREAM_CLOSED, Outcome::Success),
            };
            return Poll::Ready(Some(Err(error)));
        }

        polled.map(|frame| match frame {
            Some(Ok(mut frame)) => {
                if let Some(trailers) = frame.trailers_mut() {
                    this.on_trailers(trailers);
                } else if let Some(data) = frame.data_ref() {
                    this.on_data(data);
                }
                Some(Ok(frame))
            }
            Some(Err(error)) => {
                let outcome = match classify_error(&error, this.version) {
                    Outcome::ConnectionLost => Outcome::ConnectionLost,
                    _ => Outcome::Failure,
                };
                Some(Err(this.end_with_error(outcome, error.into())))
            }
            // If the server aborts without an error, hyper ends the body normally. For gRPC, the
            // missing status reveals the truncation.
            None if this.is_grpc && this.in_flight.is_some() && this.outcome.is_none() => {
                let cause = "the response ended without a status".into();
                Some(Err(this.end_with_error(Outcome::Failure, cause)))
            }
            None => {
                if let Some(in_flight) = &mut this.in_flight {
                    in_flight.call.end_body();
                }
                this.end(Outcome::Success);
                None
            }
        })
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

impl fmt::Debug for ResponseBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ResponseBody")
            .field("service", self.channel.service())
            .finish_non_exhaustive()
    }
}
