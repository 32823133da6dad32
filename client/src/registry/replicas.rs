//! Sends requests to the registry, failing over between replicas when it's safe to retry.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep};
use tonic::{Code, Response, Status};
use trimtab_client_core::backoff::Backoff;
use trimtab_proto::v1 as wire;

use crate::connect_timeout::ConnectTimeout;
use crate::error::{AttemptError, AttemptErrors, Error};
use crate::registry::failed_attempt::{
    Disposition, Retry, attempt_error, classify, describe, has_timed_out, is_unauthenticated,
    was_not_processed,
};
use crate::registry::replica::{CurrentChannel, Replica};
use crate::registry::replica_channel::ReplicaChannel;
use crate::tls::{self, Credentials};

/// The address that a replica listens on by default.
pub const DEFAULT_ENDPOINT: &str = "127.0.0.1:7070";

/// Maximum response size (64 MiB), which fits the largest possible view: 20,000 instances with 16
/// MiB of metadata.
pub const MESSAGE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Default request timeout across all attempts (5 seconds), which is long enough to outlast a
/// leader election.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

const ENDPOINTS_MAX: usize = 64;

/// Assume at least this many replicas, since a single endpoint may be a load balancer or DNS name
/// for several replicas.
const REPLICAS_ASSUMED_MIN: usize = 3;

/// Backoff after trying every replica, so that waiting clients don't overload a registry that is
/// starting up.
const ROUND_BACKOFF_MIN: Duration = Duration::from_millis(100);
const ROUND_BACKOFF_MAX: Duration = Duration::from_millis(500);

/// How long to keep retrying when every endpoint refuses connections. This rides out a restart
/// while still reporting a wrong address quickly.
const REFUSED_TIMEOUT: Duration = Duration::from_millis(1_000);

/// Cap on the connect timeout. Replicas abort handshakes that take longer anyway.
const CONNECT_TIMEOUT_MAX: Duration = Duration::from_secs(5);

/// Minimum per-attempt timeout for reads.
const READ_TIMEOUT_MIN: Duration = Duration::from_millis(250);

/// Minimum per-attempt timeout for writes.
///
/// A leaderless replica waits for an election before rejecting a write. If we timed out before that
/// rejection arrived, we wouldn't know whether the write had been applied.
const WRITE_TIMEOUT_MIN: Duration = Duration::from_millis(2_500);

/// Maximum per-attempt timeout for persistent requests. Their total timeout can be long, and one
/// unresponsive replica shouldn't use up half of it. This is the lowest cap that's safe for writes.
const PERSISTENT_ATTEMPT_TIMEOUT_MAX: Duration = WRITE_TIMEOUT_MIN;

/// How long the client keeps its list of revoked identities while no replica is responding.
///
/// After that, it clears the list, in case the list itself is locking it out of the registry. The
/// next replica to respond resends it.
const FORGET_REVOKED_AFTER: Duration = Duration::from_secs(30);

/// A connection to a registry cluster, with failover between its replicas.
///
/// Clones are cheap, and share both their connections and the choice of current replica.
///
/// Connections are opened lazily. Each failover opens a new one and rotates through the hostname's
/// addresses, so a single DNS name or TCP load balancer can front the whole cluster.
#[derive(Debug, Clone)]
pub struct Replicas {
    inner: Arc<Inner>,
    mode: RequestMode,
}

/// What a request does when every endpoint refuses connections.
#[derive(Debug, Clone, Copy)]
enum RequestMode {
    /// Give up early. See [`REFUSED_TIMEOUT`].
    FailFast,
    /// Retry until the request times out. See [`Replicas::persistent`].
    Persistent { on_retry: fn(&Error) },
}

#[derive(Debug)]
struct Inner {
    replicas: Box<[Replica]>,
    /// Index of the endpoint to use for the next request.
    current: AtomicUsize,
    connect_timeout: Arc<ConnectTimeout>,
    /// Indexes of the endpoints that have timed out since the last successful response.
    timed_out: Mutex<BTreeSet<usize>>,
    /// Whether the previous request gave up because every endpoint refused to connect. If so, the
    /// next request gives up after one round of refusals, since instances and callers retry with
    /// their own backoff.
    was_last_request_refused: AtomicBool,
    /// `None` for plaintext connections.
    credentials: Option<Credentials>,
    /// When the current series of failovers began. If it lasts for [`FORGET_REVOKED_AFTER`], the
    /// client clears its revocation list. Reset by a successful response or a list update.
    first_failover_at: Mutex<Option<Instant>>,
}

/// Identifies a connection to a replica, for [`Replicas::fail_over`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionId {
    /// Index into the endpoint list.
    pub(crate) position: usize,
    /// Distinguishes successive connections to the same endpoint.
    generation: usize,
}

/// State shared across a request's attempts.
struct RequestState {
    name: &'static str,
    started: Instant,
    total_timeout: Duration,
    /// The last error from each endpoint.
    errors: Vec<Option<AttemptError>>,
    /// Whether any attempt failed TLS authentication.
    is_unauthenticated: bool,
    /// Whether a write may have been applied even though its response was lost.
    may_be_processed: bool,
    /// Delay between rounds. A round makes one attempt per endpoint.
    backoff: Backoff,
    /// Whether a persistent request has called `on_retry`.
    has_reported_retry: bool,
}

// === impl Replicas ===

impl Replicas {
    /// Parses a comma-separated list of `host:port` or `http://host:port` endpoints.
    ///
    /// This doesn't connect, but must be called within a Tokio runtime.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Invalid`] unless the list contains 1 to 64 valid endpoints.
    pub fn parse(endpoints: &str) -> Result<Self, Error> {
        Self::new(
            endpoints
                .split(',')
                .map(str::trim)
                .filter(|e| !e.is_empty()),
        )
    }

    /// Like [`Replicas::parse`], but takes the endpoints from an iterator.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Invalid`] unless there are 1 to 64 valid endpoints.
    pub fn new<I>(endpoints: I) -> Result<Self, Error>
    where
        I: IntoIterator,
        I::Item: AsRef<str>,
    {
        let connect_timeout = Arc::new(ConnectTimeout::new(CONNECT_TIMEOUT_MAX));
        let mut replicas = Vec::new();
        for endpoint in endpoints {
            let endpoint = endpoint.as_ref();
            replicas.push(Replica::parse(endpoint, &connect_timeout).map_err(|error| {
                Error::invalid(format!(
                    "endpoint {endpoint:?} {error}; use host:port, for example {DEFAULT_ENDPOINT}"
                ))
            })?);
        }

        if replicas.is_empty() || replicas.len() > ENDPOINTS_MAX {
            return Err(Error::invalid(format!(
                "expected 1 to {ENDPOINTS_MAX} comma-separated endpoints, such as \
                 {DEFAULT_ENDPOINT}, but got {}",
                replicas.len()
            )));
        }

        Ok(Self {
            inner: Arc::new(Inner {
                replicas: replicas.into(),
                current: AtomicUsize::new(0),
                connect_timeout,
                timed_out: Mutex::default(),
                was_last_request_refused: AtomicBool::new(false),
                credentials: None,
                first_failover_at: Mutex::default(),
            }),
            mode: RequestMode::FailFast,
        })
    }

    /// Makes requests retry until their timeout, even if every endpoint refuses connections.
    ///
    /// `on_retry` is called once per request, after a second without a response.
    #[must_use]
    pub fn persistent(mut self, on_retry: fn(&Error)) -> Self {
        self.mode = RequestMode::Persistent { on_retry };
        self
    }

    /// Replaces the list of revoked identities, which applies to replicas, instances and callers.
    pub fn set_revoked(&self, revoked: &wire::RevokedIdentities) {
        if let Some(credentials) = &self.inner.credentials {
            tls::set_revoked(credentials, revoked);
        }
        *self.first_failover_at() = None;
    }

    fn first_failover_at(&self) -> MutexGuard<'_, Option<Instant>> {
        self.inner.first_failover_at.lock()
    }

    /// Enables TLS, requiring each server to authenticate as a replica.
    #[cfg(feature = "_tls")]
    #[must_use]
    pub fn with_tls(self, credentials: &Credentials) -> Self {
        self.with_credentials(Some(credentials))
    }

    /// Returns a copy that opens its own connections on the current runtime.
    ///
    /// Its requests give up after one round if every endpoint refuses connections.
    pub(super) fn with_new_connections(&self) -> Self {
        let replicas = self.with_credentials(self.inner.credentials.as_ref());
        replicas
            .inner
            .was_last_request_refused
            .store(true, Ordering::Relaxed);
        replicas
    }

    pub(crate) fn with_credentials(&self, credentials: Option<&Credentials>) -> Self {
        let connect_timeout = Arc::clone(&self.inner.connect_timeout);
        let replicas = self
            .inner
            .replicas
            .iter()
            .map(|replica| replica.with_credentials(credentials, &connect_timeout));
        Self {
            inner: Arc::new(Inner {
                replicas: replicas.collect(),
                current: AtomicUsize::new(self.current()),
                connect_timeout,
                timed_out: Mutex::default(),
                was_last_request_refused: AtomicBool::new(false),
                credentials: credentials.cloned(),
                first_failover_at: Mutex::default(),
            }),
            mode: self.mode,
        }
    }

    /// Returns `true` if every endpoint is a loopback address.
    pub(crate) fn are_on_loopback(&self) -> bool {
        self.inner.replicas.iter().all(Replica::is_loopback)
    }

    /// Returns the 1 to 64 configured endpoints, each as `host:port`.
    pub fn endpoints(&self) -> impl Iterator<Item = &str> {
        self.inner.replicas.iter().map(Replica::endpoint)
    }

    /// Selects the endpoint to try first, wrapping around if `position` is out of range.
    ///
    /// Vary this between processes to spread them across the replicas.
    #[must_use]
    pub fn starting_at(self, position: usize) -> Self {
        self.inner
            .current
            .store(position % self.len(), Ordering::Relaxed);
        self
    }

    /// Sends a request to the current replica, failing over until `total_timeout` expires.
    ///
    /// `send` performs the RPC on a channel, and `name` identifies it in errors. The request is
    /// always retried if a replica is unreachable, overloaded or returns `UNAVAILABLE`, since it
    /// can't have been processed. `retry` controls what happens when a response is lost.
    ///
    /// # Errors
    ///
    /// - [`Error::Unavailable`] if no replica processed the request.
    /// - [`Error::UnknownOutcome`] if a replica may have processed it.
    /// - [`Error::Unauthenticated`] if a certificate was rejected or only one side uses TLS.
    /// - Any other status from the replica, converted by [`Error::from_status`].
    pub async fn call<T, F, Fut>(
        &self,
        name: &'static str,
        retry: Retry,
        total_timeout: Duration,
        send: F,
    ) -> Result<T, Error>
    where
        F: FnMut(ReplicaChannel) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let result = self.open(name, retry, total_timeout, send).await;
        result.map(|(response, _)| response)
    }

    /// Like [`Replicas::call`], but also returns the connection that responded.
    ///
    /// Pass the connection to [`Replicas::fail_over`] if the response is stale or its stream fails.
    ///
    /// # Errors
    ///
    /// See [`Replicas::call`].
    pub async fn open<T, F, Fut>(
        &self,
        name: &'static str,
        retry: Retry,
        total_timeout: Duration,
        mut send: F,
    ) -> Result<(T, ConnectionId), Error>
    where
        F: FnMut(ReplicaChannel) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let mut request = RequestState::new(name, total_timeout, self.len());

        loop {
            let mut all_refused = true;
            for _ in 0..self.len() {
                let (connection, channel) = self.channel();
                let position = connection.position;
                let remaining = request.remaining();

                // With less than `WRITE_TIMEOUT_MIN` left, don't resend a write to a replica that
                // has already failed. The attempt could time out, leaving the write's outcome
                // unknown.
                let is_retry = request.errors[position].is_some();
                let is_too_late_to_write =
                    retry == Retry::Idempotent && remaining < WRITE_TIMEOUT_MIN;
                if remaining.is_zero() || (is_retry && is_too_late_to_write) {
                    return Err(request.to_error());
                }

                let timeout = attempt_timeout(self.mode, retry, remaining);
                let endpoint = self.endpoint_at(position);
                let response = self.await_response(timeout, remaining, send(channel)).await;
                let status = match response {
                    Ok(response) => {
                        self.inner
                            .was_last_request_refused
                            .store(false, Ordering::Relaxed);
                        *self.first_failover_at() = None;
                        return Ok((response.into_inner(), connection));
                    }
                    Err(status) => status,
                };

                let error = describe(&status);
                tracing::debug!(%endpoint, request = request.name, error, "request failed");

                let disposition = classify(&status, retry);
                all_refused &= matches!(disposition, Disposition::Refused);
                match disposition {
                    Disposition::Refused => {
                        request.is_unauthenticated |= is_unauthenticated(&status);
                    }
                    Disposition::NextReplica => {
                        request.may_be_processed |=
                            retry != Retry::ReadOnly && !was_not_processed(&status);
                    }
                    Disposition::Overloaded(wait) => {
                        // Add jitter so that rejected clients don't all retry together.
                        let wait = wait.mul_f64(rand::random_range(0.5..=1.5));
                        sleep(wait.min(request.remaining())).await;
                    }
                    Disposition::Final => return Err(Error::from_status(request.name, status)),
                    Disposition::UnknownOutcome => {
                        self.fail_over(connection);
                        return Err(Error::UnknownOutcome {
                            request: request.name,
                            reason: format!("{endpoint}: {error}"),
                        });
                    }
                }

                // Keep this replica's earlier error, which is more informative than a timeout.
                if !is_retry || status.code() != Code::DeadlineExceeded {
                    request.errors[position] = Some(attempt_error(endpoint, &status));
                }
                if matches!(disposition, Disposition::Overloaded(_)) {
                    // Keep the connection, since a new handshake would add to the replica's load.
                    self.advance(position);
                } else {
                    self.fail_over(connection);
                }
            }

            self.end_round(&mut request, all_refused).await?;
        }
    }

    /// Backs off after every endpoint has failed, or returns an error if the request gives up.
    ///
    /// Calls `on_retry` at most once, after the request has been failing for `REFUSED_TIMEOUT`.
    async fn end_round(&self, request: &mut RequestState, all_refused: bool) -> Result<(), Error> {
        let was_last_request_refused = self.inner.was_last_request_refused.load(Ordering::Relaxed);
        let has_waited_enough =
            request.started.elapsed() >= REFUSED_TIMEOUT.min(request.total_timeout);
        // Persistent requests wait for replicas to come back up, but not after an authentication
        // failure, which would just happen again.
        let fails_fast = match self.mode {
            RequestMode::FailFast => true,
            RequestMode::Persistent { .. } => request.is_unauthenticated,
        };
        let should_give_up =
            all_refused && fails_fast && (was_last_request_refused || has_waited_enough);

        let is_report_due = has_waited_enough && !should_give_up && !request.has_reported_retry;
        if is_report_due && let RequestMode::Persistent { on_retry } = self.mode {
            request.has_reported_retry = true;
            on_retry(&request.to_error());
        }
        self.inner
            .was_last_request_refused
            .store(should_give_up, Ordering::Relaxed);

        // Back off before the next round. Also back off before giving up on a registry that was
        // already unavailable: such a request fails after a single round, so code that retries it
        // immediately would otherwise spin.
        if !should_give_up || was_last_request_refused {
            let delay = request.backoff.next(&mut rand::rng());
            sleep(delay.min(request.remaining())).await;
        }

        if should_give_up {
            return Err(request.to_error());
        }
        Ok(())
    }

    /// Awaits one attempt on the current replica, including any time spent connecting.
    ///
    /// The timeout is normally `base`, so that unresponsive replicas are skipped quickly. A replica
    /// that has timed out before may just be slow to connect, so its timeout is raised to at least
    /// the connect timeout. The timeout never exceeds `max`.
    pub(crate) async fn await_response<T>(
        &self,
        base: Duration,
        max: Duration,
        response: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let connect_timeout = &self.inner.connect_timeout;
        let connect_limit = connect_timeout.get();
        let position = self.current();
        let timed_out = &self.inner.timed_out;
        let limit = if timed_out.lock().contains(&position) {
            base.max(connect_limit).min(max)
        } else {
            base.min(max)
        };

        let result = match tokio::time::timeout(limit, response).await {
            Ok(result) => result,
            Err(_) => Err(Status::deadline_exceeded(format!(
                "no response within {limit:.1?}"
            ))),
        };

        match &result {
            Ok(_) => {
                connect_timeout.reset();
                timed_out.lock().clear();
            }
            Err(status) if has_timed_out(status) => {
                connect_timeout.record(connect_limit);
                timed_out.lock().insert(position);
            }
            Err(_) => {}
        }
        result
    }

    /// Returns the current connection's ID and channel.
    pub(crate) fn channel(&self) -> (ConnectionId, ReplicaChannel) {
        let position = self.current();
        let CurrentChannel {
            generation,
            channel,
        } = self.inner.replicas[position].channel();
        (
            ConnectionId {
                position,
                generation,
            },
            channel,
        )
    }

    /// Abandons a connection and moves on to the next endpoint.
    ///
    /// Has no effect if another request has already abandoned the same connection. Must be called
    /// within a Tokio runtime.
    pub fn fail_over(&self, from: ConnectionId) {
        let since = *self.first_failover_at().get_or_insert_with(Instant::now);
        if since.elapsed() >= FORGET_REVOKED_AFTER {
            // No replica has responded for a while. An attacker with a stolen replica key could
            // have caused that by telling us that all other replicas are revoked. Clear the
            // revocation list so that we aren't locked out permanently.
            self.set_revoked(&wire::RevokedIdentities::default());
        }

        let replica = self.inner.replicas.get(from.position);
        if replica.is_some_and(|replica| replica.replace_channel(from.generation)) {
            self.advance(from.position);
        }
    }

    /// Moves to the next endpoint if `from` is still the current one.
    fn advance(&self, from: usize) {
        let next = (from + 1) % self.len();
        // If another request already moved on, keep its choice.
        let _ =
            self.inner
                .current
                .compare_exchange(from, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    pub(crate) fn set_current(&self, position: usize) {
        self.inner.current.store(position, Ordering::Relaxed);
    }

    pub(crate) fn endpoint_at(&self, position: usize) -> &str {
        self.inner.replicas[position].endpoint()
    }

    /// Returns the number of endpoints, which is at least 1.
    pub(crate) fn len(&self) -> usize {
        self.inner.replicas.len()
    }

    /// Estimates the number of replicas, for deciding when they have all been tried. This can
    /// exceed the number of endpoints, because one endpoint may lead to several replicas.
    pub(crate) fn assumed_replica_count(&self) -> usize {
        self.len().max(REPLICAS_ASSUMED_MIN)
    }

    fn current(&self) -> usize {
        self.inner.current.load(Ordering::Relaxed) % self.len()
    }
}

// === impl RequestState ===

impl RequestState {
    fn new(name: &'static str, total_timeout: Duration, endpoint_count: usize) -> Self {
        Self {
            name,
            started: Instant::now(),
            total_timeout,
            errors: vec![None; endpoint_count],
            is_unauthenticated: false,
            may_be_processed: false,
            backoff: Backoff::new(ROUND_BACKOFF_MIN, ROUND_BACKOFF_MAX),
            has_reported_retry: false,
        }
    }

    fn remaining(&self) -> Duration {
        self.total_timeout.saturating_sub(self.started.elapsed())
    }

    /// Summarizes the failed attempts so far as one error.
    ///
    /// An unknown outcome takes priority, since the application needs to know that its write may
    /// have been applied.
    fn to_error(&self) -> Error {
        let errors = AttemptErrors(self.errors.iter().flatten().cloned().collect());
        if self.may_be_processed {
            return Error::UnknownOutcome {
                request: self.name,
                reason: format!("no replica confirmed it{errors}"),
            };
        }
        if self.is_unauthenticated {
            return Error::Unauthenticated {
                request: self.name,
                errors,
            };
        }
        Error::Unavailable {
            request: self.name,
            after: self.started.elapsed(),
            errors,
        }
    }
}

// === helpers ===

/// Returns the timeout for one attempt. Retryable requests reserve time to try another replica.
fn attempt_timeout(mode: RequestMode, retry: Retry, remaining: Duration) -> Duration {
    let timeout = match retry {
        Retry::ReadOnly => (remaining / 2).max(READ_TIMEOUT_MIN).min(remaining),
        Retry::Idempotent => (remaining / 2).max(WRITE_TIMEOUT_MIN).min(remaining),
        Retry::OnlyIfNotSent => remaining,
    };
    match mode {
        RequestMode::FailFast => timeout,
        RequestMode::Persistent { .. } => timeout.min(PERSISTENT_ATTEMPT_TIMEOUT_MAX),
    }
}

#[cfg(test)]
mod tests;
