//! Drives a request through endpoint selection, retries and hedging.
//!
//! A `Call` owns the request and starts one or more attempts, which share its deadline. Attempts
//! that an instance provably didn't process are retried transparently. Other retries require an
//! idempotent request or a safe method, and draw on the retry budget. Once a response is handed to
//! the application, the remaining attempts are canceled and the response body takes over the
//! accounting.

use std::sync::Arc;
use std::time::Duration;

use futures_util::TryFutureExt;
use http::header::USER_AGENT;
use http::{Method, Request, Response, StatusCode, request};
use http_body::Body as _;
use hyper::body::Incoming;
use rand::RngExt;
use tokio::time::Instant;
use tonic::body::Body;
use tracing::Instrument;
use trimtab_client_core::balance::endpoint::Connection as _;
use trimtab_client_core::balance::pick_endpoint::GroupChoice;
use trimtab_client_core::sticky::Affinity;

use crate::call::attempt::{Attempts, Event};
use crate::call::classify::{is_grpc, map_cancel_to_deadline_exceeded};
pub use crate::call::deadline::Deadline;
use crate::call::deadline::{CallDeadline, GRPC_TIMEOUT};
use crate::call::request_body::RequestBody;
use crate::call::response_body::ResponseBody;
pub use crate::call::retry::RetryPolicy;
use crate::endpoint::failure::Failure;
use crate::endpoint::http1::SocketClosed;
use crate::endpoint::{Endpoint, InFlight, Outcome};
use crate::propagation::Propagated;
use crate::request_error::{RequestError, RequestErrorKind};
use crate::service::ServiceChannel;
use crate::user_agent::AGENT;

pub(crate) mod attempt;
pub(crate) mod classify;
pub(crate) mod deadline;
pub(crate) mod request_body;
pub(crate) mod response_body;
pub(crate) mod retry;
mod send;
pub(crate) mod status_details;

/// A request extension that marks the request as safe to process more than once.
///
/// The balancer's [`RetryPolicy`] and [`hedge_after`](crate::BalancerBuilder::hedge_after) setting
/// apply to marked requests.
///
/// ```
/// # let mut request = tonic::Request::new(());
/// request.extensions_mut().insert(trimtab_client::Idempotent);
/// ```
#[derive(Debug, Clone, Copy)]
#[allow(
    clippy::exhaustive_structs,
    reason = "applications construct this marker"
)]
pub struct Idempotent;

/// An extension on every response that identifies the instance that served it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PickInfo {
    /// The group (release) that the instance belongs to.
    pub group: Arc<str>,
    /// The instance ID, which is unique within the service.
    pub instance_id: Arc<str>,
    /// The revision of the view used to route the request.
    pub revision: u64,
}

/// Maximum transparent retries per request. A retry is transparent if the endpoint never processed
/// the previous attempt. Transparent retries don't count against the retry policy.
const TRANSPARENT_RETRIES_MAX: usize = 16;

/// Range of the random delay before the second and later retries, in milliseconds.
///
/// The first retry is immediate because it goes to a different endpoint. Later retries wait,
/// because failures on two endpoints suggest a wider problem.
const RETRY_DELAY_MS: std::ops::RangeInclusive<u64> = 5..=25;

/// Options that a balancer applies to each request.
#[derive(Debug, Clone, Default)]
pub(crate) struct CallOptions {
    /// Whether to wait for a connected endpoint instead of failing fast, as in gRPC.
    pub(crate) wait_for_ready: bool,
    pub(crate) idempotent: bool,
    /// See [`BalancerBuilder::untrusted_requests`](crate::BalancerBuilder::untrusted_requests).
    pub(crate) is_untrusted: bool,
    /// Covers all attempts and the response body.
    pub(crate) timeout: Option<Duration>,
    pub(crate) retry: Arc<RetryPolicy>,
    /// How long an idempotent request waits for a response before it's hedged.
    pub(crate) hedge_after: Option<Duration>,
}

/// The most recent failure, which is returned if no later attempt succeeds.
enum LastFailure {
    Response(Box<FailedResponse>),
    Error(RequestError),
}

/// A response with a retryable status, and the attempt that received it.
struct FailedResponse {
    in_flight: InFlight,
    response: Response<Incoming>,
}

/// The state of a request that is still waiting for its final response.
pub(crate) struct Call {
    options: CallOptions,
    head: request::Parts,
    is_grpc: bool,
    body: RequestBody,
    affinity: Affinity,
    deadline: Option<CallDeadline>,
    attempts: Attempts,
    /// Endpoints whose attempts failed or were hedged.
    tried: Vec<Arc<Endpoint>>,
    /// The number of attempts that an endpoint may have processed.
    attempt_count: usize,
    /// The number of attempts that no endpoint has processed. See [`TRANSPARENT_RETRIES_MAX`].
    unsent_count: usize,
    /// When the next retry or hedge is due.
    next_attempt_at: Option<Instant>,
    /// Whether the next attempt is a transparent retry, which bypasses the retry budget.
    is_transparent: bool,
    last_failure: Option<LastFailure>,
    /// The last attempt's endpoint, if that attempt failed without a response.
    failed_endpoint: Option<Arc<Endpoint>>,
    /// The service's routing state. This must be the last field, so that it's dropped after the
    /// attempts. Dropping the channel can trigger the final load report, which should include their
    /// outcomes.
    channel: Arc<ServiceChannel>,
}

/// Sends `request` to one of the service's endpoints.
pub(crate) fn call(
    channel: Arc<ServiceChannel>,
    mut options: CallOptions,
    request: Request<Body>,
) -> impl Future<Output = Result<Response<ResponseBody>, RequestError>> + Send {
    let (mut head, body) = request.into_parts();
    Propagated::add_current_to(&mut head.headers);
    head.headers.entry(USER_AGENT).or_insert(AGENT);
    options.idempotent |= head.extensions.get::<Idempotent>().is_some();
    if options.is_untrusted {
        head.headers.remove(GRPC_TIMEOUT);
    }

    // Don't track upload stalls for trusted gRPC requests. A bidirectional stream that's waiting
    // for a response sends nothing, so it would look just like a stalled upload.
    let is_grpc = is_grpc(&head.headers);
    let tracks_stalls = options.is_untrusted || !is_grpc;

    let deadline = head.extensions.get::<Deadline>();
    let span = tracing::debug_span!(
        "call",
        service = &**channel.service(),
        path = head.uri.path()
    );
    let uri = head.uri.clone();
    // Box the `Call`, which is so large that moving it would cost as much as picking an endpoint.
    let call = Box::new(Call {
        deadline: CallDeadline::earliest(&head.headers, deadline, options.timeout),
        is_grpc,
        affinity: Affinity::from_request(&head),
        channel,
        options,
        head,
        body: RequestBody::new(body, tracks_stalls),
        attempts: Attempts::default(),
        tried: Vec::new(),
        attempt_count: 0,
        unsent_count: 0,
        next_attempt_at: None,
        is_transparent: false,
        last_failure: None,
        failed_endpoint: None,
    });

    let response = call.run().map_err(move |error| error.with_url(&uri));
    response.instrument(span)
}

// === impl Call ===

impl Call {
    async fn run(mut self: Box<Self>) -> Result<Response<ResponseBody>, RequestError> {
        self.channel.check_running()?;

        // Some servers, such as Node.js, close the connection instead of rejecting the request.
        if self.options.is_untrusted && self.head.method == Method::CONNECT {
            return Err(RequestError::invalid(
                "CONNECT requests from end users are not forwarded; see \
                 BalancerBuilder::untrusted_requests",
            ));
        }

        // Don't send a request whose deadline has already passed, since the timeout would count
        // against an instance that never had a chance to respond.
        if self
            .deadline
            .is_some_and(|deadline| deadline.timeout.is_zero())
        {
            return Err(self.deadline_exceeded());
        }

        self.options.retry.deposit();
        self.channel
            .count_if_unreachable(Some(&self.head), &self.affinity);

        let first = match self
            .channel
            .pick_now(None, &[], Some(&self.head), &self.affinity)
        {
            Ok(first) => first,
            Err(choice) => Box::pin(self.pick(choice)).await?,
        };
        self.start(first);

        loop {
            if self.attempts.is_empty() && self.next_attempt_at.is_none() {
                return self.fail();
            }

            let expires_at = self.deadline.map(|deadline| deadline.expires_at);
            let timer = self.next_attempt_at.into_iter().chain(expires_at).min();
            match self.attempts.next_event(timer).await {
                Event::Response(in_flight, response) => {
                    let is_retryable =
                        self.options.idempotent && self.options.retry.is_retryable(&response);
                    if !is_retryable {
                        return Ok(self.commit(in_flight, response));
                    }
                    self.handle_retryable_response(in_flight, response);
                }
                Event::Failure(in_flight, failure) => {
                    self.handle_attempt_failure(in_flight, failure)
                }
                Event::Timer if expires_at.is_some_and(|end| end <= Instant::now()) => {
                    return Err(self.deadline_exceeded());
                }
                Event::Timer => Box::pin(self.start_next_attempt()).await,
            }
        }
    }

    /// Waits for an endpoint.
    async fn pick(&mut self, choice: Option<GroupChoice>) -> Result<InFlight, RequestError> {
        let expires_at = self.deadline.map(|deadline| deadline.expires_at);
        let wait_for_ready = self.options.wait_for_ready;
        let picked = self.channel.pick(
            choice,
            &self.tried,
            Some(&self.head),
            &self.affinity,
            wait_for_ready,
            expires_at,
        );

        picked.await.map_err(|error| match self.deadline {
            Some(deadline) if deadline.expires_at <= Instant::now() => {
                RequestError::timeout(deadline.timeout, format!("an instance ({error})"))
            }
            _ => error,
        })
    }

    fn start(&mut self, mut in_flight: InFlight) {
        self.attempt_count += 1;
        self.is_transparent = false;

        match self.send(&mut in_flight) {
            Some(response) => {
                self.mark_retried();

                // This outcome stands if the application drops the request. A late cancellation
                // counts toward ejection, but not when an end user may have chosen its timing.
                in_flight.set_outcome(if self.options.is_untrusted {
                    Outcome::Abandoned
                } else {
                    Outcome::Canceled
                });

                let timeout = if self.options.idempotent {
                    self.options.retry.attempt_timeout
                } else {
                    None
                };
                self.attempts
                    .add(self.attempt_count, in_flight, response, timeout);
                self.next_attempt_at = self.next_hedge();
            }
            None => {
                let failure = Failure::new(
                    Outcome::NotSent,
                    "the address is invalid, or the body was already sent",
                );
                self.handle_attempt_failure(in_flight, failure);
            }
        }
    }

    /// Marks the last failed attempt as retried, so that it isn't reported as the final result.
    fn mark_retried(&mut self) {
        if let Some(endpoint) = self.failed_endpoint.take() {
            endpoint.record_retry();
        }
        if let Some(LastFailure::Response(failed)) = &mut self.last_failure {
            failed.in_flight.call.is_retried = true;
        }
    }

    /// Returns when to hedge an attempt that starts now, or `None` if hedging isn't allowed.
    fn next_hedge(&self) -> Option<Instant> {
        let hedge_after = self.options.hedge_after?;
        if !self.options.idempotent || !self.can_retry() {
            return None;
        }
        Instant::now().checked_add(hedge_after)
    }

    /// Returns `true` if the request may be sent again.
    ///
    /// A request with a safe method such as GET may be retried if it got no response (RFC 9110,
    /// section 9.2.2). Unless marked idempotent, such a request gets fewer retries, because the
    /// request itself may have crashed the instance.
    fn can_retry(&self) -> bool {
        let policy = &self.options.retry;
        let is_safe =
            self.head.method.is_safe() && self.attempt_count <= policy.safe_method_retries;

        (self.options.idempotent || is_safe)
            && self.attempt_count < policy.max_attempts
            && self.body.is_available()
    }

    /// Schedules a retry, and keeps the response for the caller in case no later attempt succeeds.
    fn handle_retryable_response(&mut self, mut in_flight: InFlight, response: Response<Incoming>) {
        let (status, outcome) =
            classify::response_head(response.status(), response.headers(), self.deadline);
        in_flight.call.status = status;
        in_flight.set_outcome(outcome.unwrap_or(Outcome::Failure));
        in_flight.call.is_retried = !self.attempts.is_empty();

        let endpoint = Arc::clone(in_flight.endpoint());
        let failed = FailedResponse {
            in_flight,
            response,
        };
        self.last_failure = Some(LastFailure::Response(Box::new(failed)));
        self.schedule_retry(endpoint);
    }

    /// Records an attempt that failed without a response, and schedules a retry if allowed.
    fn handle_attempt_failure(&mut self, in_flight: InFlight, mut failure: Failure) {
        let endpoint = Arc::clone(in_flight.endpoint());
        let message = self.describe_failure(&endpoint, &failure);
        let error = RequestError::transport(message, failure.cause);
        self.last_failure = Some(LastFailure::Error(error));
        if let Some(unsent) = failure.unsent {
            self.body.restore(unsent);
        }

        // If the attempt wasn't sent but its body has been consumed, record a lost connection so
        // that it counts as an error. Load reports ignore `NotSent` because such a request can
        // normally be resent, but this one can't.
        if failure.outcome == Outcome::NotSent && !self.body.is_available() {
            failure.outcome = Outcome::ConnectionLost;
        }

        in_flight.end(failure.outcome);
        if matches!(
            failure.outcome,
            Outcome::Failure | Outcome::Reset | Outcome::ConnectionLost
        ) {
            // Track whether this failure gets retried. If no other attempt is in flight, we don't
            // know yet, so save the endpoint for `mark_retried`. Otherwise, the other attempt
            // serves as the retry, so record it now.
            if self.attempts.is_empty() {
                self.failed_endpoint = Some(Arc::clone(&endpoint));
            } else {
                endpoint.record_retry();
            }
        }

        if failure.outcome == Outcome::NotSent {
            self.schedule_transparent_retry(endpoint);
        } else {
            self.schedule_retry(endpoint);
        }
    }

    fn describe_failure(&self, endpoint: &Endpoint, failure: &Failure) -> String {
        let problem = match failure.outcome {
            Outcome::NotSent => "not delivered to",
            _ => "no response from",
        };
        let service = self.channel.service();
        let address = endpoint.connection.address();
        let hint = failure
            .hint
            .map_or_else(String::new, |hint| format!(" ({hint})"));
        format!("{problem} {service} at {address}{hint}")
    }

    /// Schedules a retry that doesn't use up an attempt, because `endpoint` never processed the
    /// request.
    fn schedule_transparent_retry(&mut self, endpoint: Arc<Endpoint>) {
        self.tried.push(endpoint);
        self.attempt_count -= 1;
        self.unsent_count += 1;
        self.is_transparent =
            self.body.is_available() && self.unsent_count <= TRANSPARENT_RETRIES_MAX;
        self.next_attempt_at = self.is_transparent.then(Instant::now);
    }

    fn schedule_retry(&mut self, endpoint: Arc<Endpoint>) {
        self.tried.push(endpoint);

        let delay = match self.attempt_count {
            1 => 0,
            _ => rand::rng().random_range(RETRY_DELAY_MS),
        };
        let at = Instant::now() + Duration::from_millis(delay);
        self.next_attempt_at = self.can_retry().then_some(at);
    }

    /// Retries after a failure, or hedges an attempt that has no response yet.
    async fn start_next_attempt(&mut self) {
        self.next_attempt_at = None;

        let pending_endpoints: Vec<_> = self.attempts.endpoints().cloned().collect();
        let is_hedge = !pending_endpoints.is_empty();
        self.tried.extend(pending_endpoints.iter().cloned());

        let group = self.tried.last().map(|last| Arc::clone(&last.group));
        let choice = group.clone().map(|group| GroupChoice::Retry {
            group,
            failed_twice: self.attempt_count >= 2,
        });
        let picked = if is_hedge {
            self.pick_hedge(choice, &pending_endpoints)
        } else {
            self.pick_retry(choice).await
        };
        let Some(in_flight) = picked else {
            if is_hedge {
                // Try again after another hedge delay, when an endpoint may be available.
                self.next_attempt_at = self.next_hedge();
            }
            return;
        };

        if !self.try_withdraw_budget(is_hedge) {
            in_flight.end(Outcome::NotSent);
            return;
        }

        if let Some(group) = group
            && group != in_flight.endpoint().group
        {
            self.channel.metrics().record_cross_group_retry(&group);
        }
        self.start(in_flight);
    }

    /// Waits for an endpoint to retry on.
    async fn pick_retry(&mut self, choice: Option<GroupChoice>) -> Option<InFlight> {
        match self.pick(choice).await {
            Ok(in_flight) => Some(in_flight),
            Err(error) => {
                // Only return the pick error if the request was never sent. Otherwise, keep the
                // earlier failure, which tells the application that an instance may have processed
                // the request.
                if self.attempt_count == 0 {
                    self.last_failure = Some(LastFailure::Error(error));
                }
                None
            }
        }
    }

    /// Picks an endpoint for a hedge, without waiting. Endpoints that are already handling the
    /// request are excluded.
    fn pick_hedge(
        &self,
        choice: Option<GroupChoice>,
        pending_endpoints: &[Arc<Endpoint>],
    ) -> Option<InFlight> {
        let picked = self
            .channel
            .pick_now(choice, &self.tried, Some(&self.head), &self.affinity);
        let in_flight = picked.ok()?;
        if pending_endpoints
            .iter()
            .any(|endpoint| in_flight.was_sent_to(endpoint))
        {
            in_flight.end(Outcome::NotSent);
            return None;
        }
        Some(in_flight)
    }

    /// Charges one attempt to the retry budget. Returns `false` if the budget is exhausted.
    /// Transparent retries are always allowed. Also updates the retry metrics.
    fn try_withdraw_budget(&self, is_hedge: bool) -> bool {
        let metrics = self.channel.metrics();
        let is_allowed = self.is_transparent || self.options.retry.withdraw();
        let counter = if !is_allowed {
            &metrics.throttled
        } else if self.is_transparent {
            &metrics.not_sent
        } else if is_hedge {
            &metrics.hedged
        } else {
            &metrics.failed
        };
        counter.increment(1);
        is_allowed
    }

    fn deadline_exceeded(&mut self) -> RequestError {
        let service = self.channel.service();
        let waiting_for = match self.attempts.cancel_on_deadline() {
            Some(endpoint) => {
                let address = endpoint.connection.address();
                format!("a response from {service} at {address}")
            }
            None => format!("a response from {service}"),
        };
        let after = self
            .deadline
            .map_or(Duration::ZERO, |deadline| deadline.timeout);
        RequestError::timeout(after, waiting_for)
    }

    /// Returns the last failure once no attempts remain.
    fn fail(mut self: Box<Self>) -> Result<Response<ResponseBody>, RequestError> {
        if self.attempt_count == 0 {
            let rule_group = self.channel.rule_group(Some(&self.head));
            self.channel
                .subscription()
                .loads()
                .record_no_instance(rule_group.as_ref());
        }

        match self.last_failure.take() {
            Some(LastFailure::Response(failed)) => {
                let FailedResponse {
                    in_flight,
                    response,
                } = *failed;
                Ok(self.commit(in_flight, response))
            }
            Some(LastFailure::Error(error)) => Err(error),
            None => Err(RequestError::new(
                RequestErrorKind::Transport,
                "no attempt could be made",
            )),
        }
    }

    /// Makes `response` the request's final result and cancels all other attempts.
    fn commit(
        mut self: Box<Self>,
        mut in_flight: InFlight,
        response: Response<Incoming>,
    ) -> Response<ResponseBody> {
        self.attempts.supersede(&in_flight);

        let (mut head, incoming) = response.into_parts();
        head.extensions.insert(PickInfo {
            group: Arc::clone(&in_flight.endpoint().group),
            instance_id: Arc::clone(&in_flight.endpoint().id),
            revision: in_flight.context().revision,
        });

        let is_grpc = is_grpc(&head.headers);
        let is_complete = incoming.is_end_stream();
        let (status, head_outcome) =
            classify::response_head(head.status, &head.headers, self.deadline);
        in_flight.call.status = status;
        in_flight.call.is_retried = false;

        // `None` means that the outcome depends on the body or trailers.
        let outcome = if self.options.is_untrusted && head.status == StatusCode::NOT_IMPLEMENTED {
            // Servers return this for a method or transfer encoding that they don't know.
            Some(Outcome::ClientError)
        } else if head_outcome.is_some() {
            head_outcome
        } else if self.is_grpc && !is_grpc && !self.options.is_untrusted {
            // A non-gRPC response to a gRPC request means that the server speaks the wrong
            // protocol. Untrusted requests are exempt, since end users control their content type.
            Some(Outcome::Failure)
        } else if is_complete {
            let (_, outcome) = classify::response_end(status, None, is_grpc, self.deadline);
            Some(outcome)
        } else {
            None
        };

        map_cancel_to_deadline_exceeded(&mut head.headers, self.deadline);
        in_flight.record_response_start(outcome);
        in_flight.sample_response(&head);
        if is_complete {
            in_flight.call.end_body();
        }

        let channel = Arc::clone(&self.channel);
        let uri = std::mem::take(&mut self.head.uri);
        let mut body = ResponseBody::new(incoming, &head, uri, channel, in_flight, self.deadline);
        if self.options.is_untrusted {
            body.track_pauses();
        }
        if let Some(SocketClosed(closed)) = head.extensions.remove() {
            body.end_request_after(closed.cancelled_owned());
        } else if let Some(outcome) = outcome {
            body.set_outcome(outcome);
        }
        Response::from_parts(head, body)
    }
}
