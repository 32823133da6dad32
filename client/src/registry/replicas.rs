//! Sends requests to the replicas of the registry, with failover. Repeats only requests that are
//! safe to repeat.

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
use crate::registry::replica::Replica;
use crate::registry::replica_channel::ReplicaChannel;
use crate::tls::{self, Credentials};

/// The endpoint of a replica that was started with default settings.
pub const DEFAULT_ENDPOINT: &str = "127.0.0.1:7070";

/// The maximum size of a response in bytes, 64 MiB. The largest view of a service fits: 20,000
/// instances with 16 MiB of metadata.
pub const MESSAGE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The default deadline of a request with all its attempts, 5 seconds. It is longer than an
/// election.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of endpoints.
const ENDPOINTS_MAX: usize = 64;

/// The number of replicas that a registry is assumed to have, even if it has fewer endpoints.
const REPLICAS_ASSUMED_MIN: usize = 3;

/// The pause between two rounds over all replicas. It grows, so that waiting clients do not
/// overload a registry that is starting.
const ROUND_BACKOFF_MIN: Duration = Duration::from_millis(100);
const ROUND_BACKOFF_MAX: Duration = Duration::from_millis(500);

/// How long to try while all endpoints refuse connections. It is long enough for a restart, and
/// short enough to report a wrong address soon.
const REFUSED_TIMEOUT: Duration = Duration::from_millis(1_000);

/// The longest time limit of an attempt to connect. A replica allows no longer handshake.
const CONNECT_TIMEOUT_MAX: Duration = Duration::from_secs(5);

/// The minimum time for an attempt of a request that only reads.
const ATTEMPT_MIN: Duration = Duration::from_millis(250);

/// The minimum time for an attempt of a change. A replica without a leader waits for the election
/// before it answers. A shorter time would turn "not done" into "may have been done".
const CHANGE_ATTEMPT_MIN: Duration = Duration::from_millis(2_500);

/// If no replica answers for this time, the list of revoked identities is dropped. The next replica
/// sends it again.
const FORGET_REVOKED_AFTER: Duration = Duration::from_secs(30);

/// The replicas of one registry. Cheap to clone; clones share the connections and the current
/// replica.
///
/// Connects with the first request. Each failover opens a new connection, to the next address of a
/// name. So one endpoint can stand for all replicas: a name with several addresses, or a TCP load
/// balancer.
#[derive(Debug, Clone)]
pub struct Replicas {
    inner: Arc<Inner>,
    /// See [`Replicas::persistent`].
    on_retry: Option<fn(&Error)>,
}

#[derive(Debug)]
struct Inner {
    replicas: Box<[Replica]>,
    /// The position of the endpoint that gets the next request.
    current: AtomicUsize,
    connect_timeout: Arc<ConnectTimeout>,
    /// The positions of the endpoints that timed out since the last response of any replica.
    timed_out: Mutex<BTreeSet<usize>>,
    /// Whether all endpoints refused connections for the last request. The next request then gives
    /// up after one round, because instances and callers repeat their requests with a backoff.
    is_unavailable: AtomicBool,
    /// `None`: connections have no TLS.
    credentials: Option<Credentials>,
    /// The time of the first failover since a replica last answered.
    unavailable_since: Mutex<Option<Instant>>,
}

/// Identifies a connection to a replica, for [`Replicas::fail_over`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionId {
    /// The position of the endpoint in the list of replicas.
    pub(crate) position: usize,
    /// Tells the successive connections to that endpoint apart.
    generation: usize,
}

/// One request, with all its attempts.
struct Request {
    name: &'static str,
    started: Instant,
    total_timeout: Duration,
    /// The last error of each replica.
    errors: Vec<Option<AttemptError>>,
    /// Whether a replica and this process did not accept each other's certificates.
    is_unauthenticated: bool,
    /// Whether a replica may have made the change, although its response was lost.
    may_be_processed: bool,
}

// === impl Replicas ===

impl Replicas {
    /// Reads a comma separated list of endpoints, each `host:port` or `http://host:port`. Opens no
    /// connection. Call it within a Tokio runtime.
    ///
    /// # Errors
    /// [`Error::Invalid`]: there is no endpoint, there are more than 64, or an endpoint cannot be
    /// read.
    pub fn parse(endpoints: &str) -> Result<Self, Error> {
        Self::new(
            endpoints
                .split(',')
                .map(str::trim)
                .filter(|e| !e.is_empty()),
        )
    }

    /// Like [`Replicas::parse`], from a list.
    ///
    /// # Errors
    /// [`Error::Invalid`]: there is no endpoint, there are more than 64, or an endpoint cannot be
    /// read.
    pub fn new<I>(endpoints: I) -> Result<Self, Error>
    where
        I: IntoIterator,
        I::Item: AsRef<str>,
    {
        let connect_timeout = Arc::new(ConnectTimeout::new(CONNECT_TIMEOUT_MAX));
        let mut replicas = Vec::new();
        for endpoint in endpoints {
            let endpoint = endpoint.as_ref();
            replicas.push(Replica::parse(endpoint, &connect_timeout).map_err(|rule| {
                Error::Invalid(format!(
                    "endpoint {endpoint:?} {rule}; write host:port, for example {DEFAULT_ENDPOINT}"
                ).into())
            })?);
        }

        if replicas.is_empty() || replicas.len() > ENDPOINTS_MAX {
            return Err(Error::Invalid(
                format!(
                    "{} endpoints given; give 1 to {ENDPOINTS_MAX}, separated by commas, \
                 for example {DEFAULT_ENDPOINT}",
                    replicas.len()
                )
                .into(),
            ));
        }

        Ok(Self {
            inner: Arc::new(Inner {
                replicas: replicas.into(),
                current: AtomicUsize::new(0),
                connect_timeout,
                timed_out: Mutex::default(),
                is_unavailable: AtomicBool::new(false),
                credentials: None,
                unavailable_since: Mutex::default(),
            }),
            on_retry: None,
        })
    }

    /// Tries until the deadline, even while all endpoints refuse connections. Calls `on_retry` once
    /// when no replica has answered for a second.
    #[must_use]
    pub fn persistent(mut self, on_retry: fn(&Error)) -> Self {
        self.on_retry = Some(on_retry);
        self
    }

    /// Refuses replicas, instances and callers with these identities from now on, and no others.
    pub fn set_revoked(&self, revoked: &wire::RevokedIdentities) {
        if let Some(credentials) = &self.inner.credentials {
            tls::set_revoked(credentials, &revoked.identities);
        }
        *self.unavailable_since() = None;
    }

    fn unavailable_since(&self) -> MutexGuard<'_, Option<Instant>> {
        self.inner.unavailable_since.lock()
    }

    /// Connects over TLS. The replicas must prove their identity.
    #[cfg(feature = "_tls")]
    #[must_use]
    pub fn with_tls(self, credentials: &Credentials) -> Self {
        self.with_credentials(Some(credentials))
    }

    /// The same replicas, with connections in the current runtime. A request ends after one round
    /// if all of them refuse connections.
    pub(super) fn with_new_connections(&self) -> Self {
        let replicas = self.with_credentials(self.inner.credentials.as_ref());
        replicas.inner.is_unavailable.store(true, Ordering::Relaxed);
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
                is_unavailable: AtomicBool::new(false),
                credentials: credentials.cloned(),
                unavailable_since: Mutex::default(),
            }),
            on_retry: self.on_retry,
        }
    }

    /// Whether all replicas run on this machine.
    pub(crate) fn are_on_loopback(&self) -> bool {
        self.inner.replicas.iter().all(Replica::is_loopback)
    }

    /// The configured endpoints, 1 to 64, each as `host:port`.
    pub fn endpoints(&self) -> impl Iterator<Item = &str> {
        self.inner.replicas.iter().map(Replica::endpoint)
    }

    /// Starts with the replica at this position of the list, modulo its length. Processes with the
    /// same list should use different positions.
    #[must_use]
    pub fn starting_at(self, position: usize) -> Self {
        self.inner
            .current
            .store(position % self.len(), Ordering::Relaxed);
        self
    }

    /// Sends a request to the current replica. If that fails, it tries the next replicas, until
    /// `total_timeout`.
    ///
    /// `attempt` makes the request on a channel. `request` is its name in errors. If a replica
    /// cannot be reached, answers `UNAVAILABLE` or is overloaded, it has not processed the request.
    /// Then the next replica is always tried. If a response is lost, `retry` decides.
    ///
    /// # Errors
    /// [`Error::Unavailable`]: no replica processed the request. [`Error::UnknownOutcome`]: a
    /// replica may have processed it. [`Error::Unauthenticated`]: a certificate was refused, or
    /// only one side uses TLS. For other errors, see [`Error::from_status`].
    pub async fn call<T, F, Fut>(
        &self,
        request: &'static str,
        retry: Retry,
        total_timeout: Duration,
        attempt: F,
    ) -> Result<T, Error>
    where
        F: FnMut(ReplicaChannel) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let result = self.open(request, retry, total_timeout, attempt).await;
        result.map(|(response, _)| response)
    }

    /// Like [`Replicas::call`], and also returns the connection that answered. Pass it to
    /// [`Replicas::fail_over`] when the response is stale, or is a stream that breaks.
    ///
    /// # Errors
    /// The errors are those of [`Replicas::call`].
    pub async fn open<T, F, Fut>(
        &self,
        request: &'static str,
        retry: Retry,
        total_timeout: Duration,
        mut attempt: F,
    ) -> Result<(T, ConnectionId), Error>
    where
        F: FnMut(ReplicaChannel) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let mut request = Request {
            name: request,
            started: Instant::now(),
            total_timeout,
            errors: vec![None; self.len()],
            is_unauthenticated: false,
            may_be_processed: false,
        };
        let mut backoff = Backoff::new(ROUND_BACKOFF_MIN, ROUND_BACKOFF_MAX);
        let mut on_retry = self.on_retry;

        loop {
            let mut all_refused = true;
            for _ in 0..self.len() {
                let (connection, channel) = self.channel();
                let position = connection.position;
                let remaining = request.remaining();

                // A change is not sent to the same replica again with less than
                // `CHANGE_ATTEMPT_MIN` left, because a timeout would make its outcome unknown.
                let is_retry = request.errors[position].is_some();
                let is_late = retry == Retry::Idempotent && remaining < CHANGE_ATTEMPT_MIN;
                if remaining.is_zero() || (is_retry && is_late) {
                    return Err(self.unavailable(&request));
                }

                let mut timeout = attempt_timeout(retry, remaining);
                if self.on_retry.is_some() {
                    timeout = timeout.min(CHANGE_ATTEMPT_MIN);
                }
                let endpoint = self.endpoint_at(position);
                let response = self.attempt(timeout, remaining, attempt(channel)).await;
                let status = match response {
                    Ok(response) => {
                        self.inner.is_unavailable.store(false, Ordering::Relaxed);
                        *self.unavailable_since() = None;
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
                        // The jitter keeps refused clients from returning together.
                        let wait = wait.mul_f64(rand::random_range(0.5..=1.5));
                        sleep(wait.min(request.remaining())).await;
                    }
                    Disposition::Final => return Err(Error::from_status(request.name, status)),
                    Disposition::Unknown => {
                        self.fail_over(connection);
                        return Err(Error::UnknownOutcome {
                            request: request.name,
                            reason: format!("{endpoint}: {error}"),
                        });
                    }
                }

                // A timeout does not replace an earlier error of this replica, which says more.
                if !is_retry || status.code() != Code::DeadlineExceeded {
                    request.errors[position] = Some(attempt_error(endpoint, &status));
                }
                match disposition {
                    // The connection to an overloaded replica is kept, because a new handshake
                    // would add to its load.
                    Disposition::Overloaded(_) => self.advance(position),
                    _ => self.fail_over(connection),
                }
            }

            let should_give_up = self
                .end_round(&request, all_refused, &mut on_retry, &mut backoff)
                .await;
            if should_give_up {
                return Err(self.unavailable(&request));
            }
        }
    }

    /// Pauses after a round in which no replica has answered. Returns whether the request gives up.
    /// `on_retry` is taken and called once the request is late.
    async fn end_round(
        &self,
        request: &Request,
        all_refused: bool,
        on_retry: &mut Option<fn(&Error)>,
        backoff: &mut Backoff,
    ) -> bool {
        let was_unavailable = self.inner.is_unavailable.load(Ordering::Relaxed);
        let is_late = request.started.elapsed() >= REFUSED_TIMEOUT.min(request.total_timeout);
        // A persistent request waits for replicas that are down, because they may come back. It
        // does not wait after a refused certificate, which would be refused again.
        let is_persistent = self.on_retry.is_some() && !request.is_unauthenticated;
        let should_give_up = all_refused && !is_persistent && (was_unavailable || is_late);

        if is_late
            && !should_give_up
            && let Some(on_retry) = on_retry.take()
        {
            on_retry(&self.unavailable(request));
        }
        self.inner
            .is_unavailable
            .store(should_give_up, Ordering::Relaxed);

        // A request that gives up after one round pauses too. Otherwise a caller that tries again
        // at once would connect in a busy loop.
        if !should_give_up || was_unavailable {
            let delay = backoff.next(&mut rand::rng());
            sleep(delay.min(request.remaining())).await;
        }
        should_give_up
    }

    /// Waits for the response of the current replica, which may need a connection first.
    ///
    /// The time limit is `base`, so that the first round passes silent replicas fast. A replica
    /// that has timed out before may only be slow to connect, so it gets at least the time limit
    /// for connecting. No limit is longer than `max`.
    pub(crate) async fn attempt<T>(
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

        let response = match tokio::time::timeout(limit, response).await {
            Ok(response) => response,
            Err(_) => Err(Status::deadline_exceeded(format!(
                "no response within {limit:.1?}"
            ))),
        };

        match &response {
            Ok(_) => {
                connect_timeout.record(Duration::ZERO);
                timed_out.lock().clear();
            }
            Err(status) if has_timed_out(status) => {
                connect_timeout.record(connect_limit);
                timed_out.lock().insert(position);
            }
            Err(_) => {}
        }
        response
    }

    /// The connection for new requests, and its channel.
    pub(crate) fn channel(&self) -> (ConnectionId, ReplicaChannel) {
        let position = self.current();
        let (generation, channel) = self.inner.replicas[position].channel();
        (
            ConnectionId {
                position,
                generation,
            },
            channel,
        )
    }

    /// Sends no more requests on a connection, and makes the next endpoint the current one. Does
    /// nothing if another request has left this connection already. Call it within a Tokio runtime.
    pub fn fail_over(&self, from: ConnectionId) {
        let since = *self.unavailable_since().get_or_insert_with(Instant::now);
        if since.elapsed() >= FORGET_REVOKED_AFTER {
            // A replica with a stolen key may have said that all others are revoked. Unless the
            // list is dropped, this process could never reach an honest replica again.
            self.set_revoked(&wire::RevokedIdentities::default());
        }

        let replica = self.inner.replicas.get(from.position);
        if replica.is_some_and(|replica| replica.replace_channel(from.generation)) {
            self.advance(from.position);
        }
    }

    /// Makes the endpoint after `from` the current one, if `from` still is the current one.
    fn advance(&self, from: usize) {
        let next = (from + 1) % self.len();
        // The exchange fails if another request has moved on already, and its choice then stays.
        let _ =
            self.inner
                .current
                .compare_exchange(from, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Makes the replica at this position the current one.
    pub(crate) fn set_current(&self, position: usize) {
        self.inner.current.store(position, Ordering::Relaxed);
    }

    /// The endpoint at this position.
    pub(crate) fn endpoint_at(&self, position: usize) -> &str {
        self.inner.replicas[position].endpoint()
    }

    /// The number of endpoints, at least 1.
    pub(crate) fn len(&self) -> usize {
        self.inner.replicas.len()
    }

    /// The number of attempts after which all replicas count as tried. One endpoint can lead to
    /// several replicas.
    pub(crate) fn attempts_per_round(&self) -> usize {
        self.len().max(REPLICAS_ASSUMED_MIN)
    }

    fn current(&self) -> usize {
        self.inner.current.load(Ordering::Relaxed) % self.len()
    }

    /// The error of a request that gives up. That a change may have been made matters most to the
    /// caller, so this case comes first.
    fn unavailable(&self, request: &Request) -> Error {
        let errors = AttemptErrors(request.errors.iter().flatten().cloned().collect());
        if request.may_be_processed {
            return Error::UnknownOutcome {
                request: request.name,
                reason: format!("no replica confirmed it{errors}"),
            };
        }
        if request.is_unauthenticated {
            return Error::Unauthenticated {
                request: request.name,
                errors,
            };
        }
        Error::Unavailable {
            request: request.name,
            after: request.started.elapsed(),
            errors,
        }
    }
}

// === impl Request ===

impl Request {
    fn remaining(&self) -> Duration {
        self.total_timeout.saturating_sub(self.started.elapsed())
    }
}

// === private parts ===

/// The time for one attempt. A request that may be repeated leaves time for another replica.
fn attempt_timeout(retry: Retry, remaining: Duration) -> Duration {
    match retry {
        Retry::ReadOnly => (remaining / 2).max(ATTEMPT_MIN).min(remaining),
        Retry::Idempotent => (remaining / 2).max(CHANGE_ATTEMPT_MIN).min(remaining),
        Retry::OnlyIfNotSent => remaining,
    }
}

#[cfg(test)]
mod tests;
