//! Tracks a request's in-flight attempts.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::Response;
use hyper::body::Incoming;
use tokio::time::{Instant, Sleep, sleep_until};
use tracing::Span;
use tracing::field::Empty;
use trimtab_proto::requests::Status;

use crate::call::status_details::strip_invalid_details;
use crate::endpoint::failure::{Failure, PendingResponse};
use crate::endpoint::{Connection, Endpoint, InFlight, Outcome};
use crate::error::error_chain;

/// A request that was sent to one endpoint.
struct Attempt {
    in_flight: InFlight,
    span: Span,
    response: PendingResponse,
    timeout: Option<Pin<Box<Sleep>>>,
}

/// A request's in-flight attempts, oldest first.
#[derive(Default)]
pub(crate) struct Attempts(Vec<Attempt>);

pub(crate) enum Event {
    /// An attempt received its response headers.
    Response(InFlight, Response<Incoming>),
    Failure(InFlight, Failure),
    /// The timer passed to [`Attempts::next_event`] fired.
    Timer,
}

// === impl Attempts ===

impl Attempts {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Starts tracking an attempt. `number` identifies it in traces.
    pub(crate) fn add(
        &mut self,
        number: usize,
        in_flight: InFlight,
        response: PendingResponse,
        timeout: Option<Duration>,
    ) {
        let endpoint = in_flight.endpoint();
        let span = tracing::debug_span!(
            "attempt",
            number,
            group = &*endpoint.group,
            instance = &*endpoint.id,
            address = &**endpoint.connection.address(),
            outcome = Empty,
        );

        // Most requests need only one attempt. `push` alone would allocate space for four, and an
        // allocation that large misses malloc's fast path.
        self.0.reserve_exact(1);
        self.0.push(Attempt {
            in_flight,
            span,
            response,
            timeout: timeout.map(|timeout| Box::pin(tokio::time::sleep(timeout))),
        });
    }

    /// Waits until an attempt gets a response or fails, or `timer` fires.
    pub(crate) async fn next_event(&mut self, timer: Option<Instant>) -> Event {
        let Some(timer) = timer else {
            return poll_fn(|cx| self.poll(cx)).await;
        };

        let mut timer = pin!(sleep_until(timer));
        poll_fn(|cx| match self.poll(cx) {
            Poll::Ready(event) => Poll::Ready(event),
            Poll::Pending => timer.as_mut().poll(cx).map(|()| Event::Timer),
        })
        .await
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Event> {
        for position in 0..self.0.len() {
            let attempt = &mut self.0[position];
            let response = Pin::new(&mut attempt.response);
            let response = match attempt.span.in_scope(|| response.poll(cx)) {
                Poll::Ready(response) => response,
                Poll::Pending => {
                    let timeout = attempt.timeout.as_mut();
                    if timeout.is_none_or(|timeout| timeout.as_mut().poll(cx).is_pending()) {
                        continue;
                    }
                    attempt.in_flight.call.status = Status::TIMEOUT;
                    Err(Failure::new(Outcome::Failure, "the attempt timed out"))
                }
            };

            let Attempt {
                in_flight, span, ..
            } = self.0.remove(position);
            let event = match response {
                Ok(mut response) => {
                    strip_invalid_details(response.headers_mut());
                    span.record("outcome", "response");
                    Event::Response(in_flight, response)
                }
                Err(failure) => {
                    span.record("outcome", error_chain(&*failure.cause));
                    Event::Failure(in_flight, failure)
                }
            };
            return Poll::Ready(event);
        }

        Poll::Pending
    }

    /// Cancels the remaining attempts after `winner` gets its response.
    pub(crate) fn supersede(&mut self, winner: &InFlight) {
        for Attempt { mut in_flight, .. } in self.0.drain(..) {
            in_flight.call.is_retried = true;
            // An attempt only proves its endpoint slower if it started before the winner.
            let had_more_time = in_flight.context().started < winner.context().started;
            in_flight.end(if had_more_time {
                Outcome::Superseded
            } else {
                Outcome::Abandoned
            });
        }
    }

    /// Cancels every attempt when the request's deadline expires.
    ///
    /// Only the oldest attempt counts as a failure, and its endpoint is returned.
    pub(crate) fn cancel_on_deadline(&mut self) -> Option<Arc<Endpoint>> {
        let mut attempts = self.0.drain(..).map(|attempt| attempt.in_flight);
        let mut oldest = attempts.next()?;
        oldest.call.status = Status::TIMEOUT;

        for mut hedge in attempts {
            hedge.call.is_retried = true;
            hedge.end(Outcome::Abandoned);
        }

        let endpoint = Arc::clone(oldest.endpoint());
        oldest.end(Outcome::Failure);
        Some(endpoint)
    }

    pub(crate) fn endpoints(&self) -> impl Iterator<Item = &Arc<Endpoint>> {
        self.0.iter().map(|attempt| attempt.in_flight.endpoint())
    }
}
