//! The body of a response. The call ends when the body ends.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::{HeaderMap, Version, response};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use tokio::time::{Instant, Sleep, sleep_until};
use trimtab_proto::requests;

use crate::call::classify::{self, is_grpc};
use crate::call::deadline::CallDeadline;
use crate::call::status_details::strip_invalid_details;
use crate::endpoint::failure::classify_error;
use crate::endpoint::{Connection, InFlight, Outcome};
use crate::error::Error;
use crate::error::error_chain;
use crate::service::ServiceChannel;

/// The body of a response. The call counts as in flight until the body has ended or is dropped.
pub struct ResponseBody {
    inner: Incoming,
    /// The call, while it is in flight. `None` when it has ended.
    in_flight: Option<InFlight>,
    /// Keeps the load reports running until the call has ended.
    channel: Arc<ServiceChannel>,
    /// The outcome that the response headers have decided.
    outcome: Option<Outcome>,
    /// Whether this is a gRPC response, which ends with a status in its trailers.
    is_grpc: bool,
    version: Version,
    limit: Option<CallDeadline>,
    /// The timer for `limit`. It is created only when the caller must wait for the body, because
    /// most bodies arrive with the headers.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl ResponseBody {
    pub(crate) fn new(
        inner: Incoming,
        head: &response::Parts,
        channel: Arc<ServiceChannel>,
        mut in_flight: InFlight,
        limit: Option<CallDeadline>,
    ) -> Self {
        // Many HTTP callers look only at the status, and drop the body. Such a call must count as a
        // success, and not as cancelled.
        let is_grpc = is_grpc(&head.headers);
        if !is_grpc {
            in_flight.set_outcome(Outcome::Success);
        }

        Self {
            inner,
            channel,
            in_flight: Some(in_flight),
            outcome: None,
            is_grpc,
            version: head.version,
            limit,
            deadline: None,
        }
    }

    /// Sets the outcome from the response headers. The call stays in flight while a body follows.
    pub(crate) fn set_outcome(&mut self, outcome: Outcome) {
        self.outcome = Some(outcome);
        if self.inner.is_end_stream() {
            self.end(outcome);
        } else if let Some(in_flight) = &mut self.in_flight {
            in_flight.set_outcome(outcome);
        }
    }

    /// Keeps the call in flight until `closed` returns. A WebSocket continues after its response.
    pub(crate) fn end_request_after(&mut self, closed: impl Future<Output = ()> + Send + 'static) {
        let in_flight = self.in_flight.take();
        let channel = Arc::clone(&self.channel);
        self.channel.runtime().spawn(async move {
            closed.await;
            // The call must end before the last load report of the channel.
            drop(in_flight);
            drop(channel);
        });
    }

    /// Ends the call. The rest of the body can still be read.
    fn end(&mut self, outcome: Outcome) {
        if let Some(in_flight) = self.in_flight.take() {
            in_flight.end(self.outcome.unwrap_or(outcome));
        }
    }

    /// Ends the call with this status and outcome, unless the response headers have decided them.
    fn end_with(&mut self, status: requests::Status, outcome: Outcome) {
        if self.outcome.is_none()
            && let Some(in_flight) = &mut self.in_flight
        {
            in_flight.call.status = status;
        }
        self.end(outcome);
    }

    /// Ends the call with the status in its trailers.
    fn on_trailers(&mut self, trailers: &mut HeaderMap) {
        strip_invalid_details(trailers);
        let Some(in_flight) = &mut self.in_flight else {
            return;
        };

        in_flight.call.end_body();
        let head = in_flight.call.status;
        let (status, outcome) =
            classify::response_end(head, Some(trailers), self.is_grpc, self.limit);
        classify::map_cancel_to_deadline_exceeded(trailers, self.limit);
        self.end_with(status, outcome);
    }

    /// Records a part of the body. Without gRPC, the call ends with the last part.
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

    /// The address of the instance. Empty after the call has ended.
    fn address(&self) -> String {
        let endpoint = self.in_flight.as_ref().map(InFlight::endpoint);
        endpoint.map_or_else(String::new, |endpoint| {
            endpoint.connection.address().to_string()
        })
    }

    /// Whether the deadline was exceeded. The process may still wait for the body, or the caller
    /// may read more slowly than the data arrives.
    fn is_past_deadline(
        &mut self,
        polled: &Poll<Option<PolledFrame>>,
        cx: &mut Context<'_>,
    ) -> bool {
        let Some(limit) = self.limit else {
            return false;
        };
        match polled {
            Poll::Pending => {
                let sleep = || Box::pin(sleep_until(limit.end));
                let deadline = self.deadline.get_or_insert_with(sleep);
                deadline.as_mut().poll(cx).is_ready()
            }
            Poll::Ready(Some(Ok(frame))) => frame.is_data() && limit.end <= Instant::now(),
            Poll::Ready(_) => false,
        }
    }

    /// Ends the call. Returns the error for an exceeded deadline.
    fn end_with_timeout(&mut self, status: requests::Status, outcome: Outcome) -> Error {
        let address = self.address();
        let service = self.channel.service();
        let error = Error::DeadlineExceeded {
            waiting_for: format!("the rest of the response of {service} at {address}"),
            after: self
                .limit
                .take()
                .map_or_else(Default::default, |limit| limit.after),
        };
        self.end_with(status, outcome);
        error
    }

    /// Ends the call. Returns the error for an incomplete response.
    fn end_with_error(&mut self, outcome: Outcome, reason: String) -> Error {
        let broken = Error::Transport {
            service: self.channel.service().to_string(),
            address: self.address(),
            reason,
        };
        self.end(outcome);
        broken
    }
}

type PolledFrame = Result<Frame<Bytes>, hyper::Error>;

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let this = &mut *self;
        let polled = Pin::new(&mut this.inner).poll_frame(cx);

        if this.is_past_deadline(&polled, cx) {
            let error = match polled {
                // The instance has not sent the rest in time.
                Poll::Pending => this.end_with_timeout(requests::Status::TIMEOUT, Outcome::Failure),
                // Data is there, so the instance is not blamed. The caller may read too slowly.
                Poll::Ready(_) => {
                    this.end_with_timeout(requests::Status::STREAM_CLOSED, Outcome::Success)
                }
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
                Some(Err(this.end_with_error(outcome, error_chain(&error))))
            }
            // If the server breaks off without an error, hyper ends the body as if it were
            // complete. With gRPC this can be noticed, because no status has ended the call.
            None if this.is_grpc && this.in_flight.is_some() && this.outcome.is_none() => {
                let reason = "the response ended without a status".to_owned();
                Some(Err(this.end_with_error(Outcome::Failure, reason)))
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
