//! The connections to one endpoint.
//!
//! Requests borrow a stream or a pooled connection here, while a background [`task`] connects,
//! reconnects and maintains the endpoint's [`ConnectionState`].

mod task;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use http::uri::{Authority, Scheme};
use http::{Request, Response};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::body::Body;
use tracing::Instrument as _;
use trimtab_client_core::balance::endpoint::Connection;
use trimtab_client_core::balance::endpoint_stats::{ConnectionState, EndpointStats};
use trimtab_client_core::outcome::Outcome;

use crate::endpoint::connection_set::{ConnectionSet, StreamPermit};
use crate::endpoint::connector::Connector;
use crate::endpoint::context::{ConnectionContext, Protocol};
use crate::endpoint::error::ConnectError;
use crate::endpoint::failure::Failure;
use crate::endpoint::http1;
use crate::endpoint::open_connections::ConnectionGuard;

/// The connections to one endpoint. They're kept open until [`Subchannel::close`].
pub(crate) struct Subchannel {
    address: Arc<str>,
    scheme: Scheme,
    context: Arc<ConnectionContext>,
    connector: Connector,
    stats: Arc<EndpointStats>,
    http2: Arc<ConnectionSet>,
    http1: Arc<http1::Pool>,
    /// Set on every HTTP/2 read, which shows that the server isn't hung.
    received_data: Arc<AtomicBool>,
    /// The number of connections lost since the last response.
    connects_without_response: AtomicU32,
    /// Notified when an HTTP/1.1 response arrives while the endpoint is reconnecting.
    responded: Notify,
    /// When to retry after a failed connection attempt. This lock also serializes changes to the
    /// connection state, which the picker reads lock-free from `stats`.
    next_attempt: Mutex<NextAttempt>,
    /// Tells the task that the state or `next_attempt` has changed.
    wake: Notify,
    closing: CancellationToken,
}

/// When to try again if the current connection attempt fails.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NextAttempt {
    AfterBackoff,
    /// Skip the backoff. The instance has just become ready, so the current attempt may have
    /// started too early.
    Immediately,
}

impl Subchannel {
    /// Creates a subchannel and starts connecting in the background.
    pub(crate) fn open(
        address: &Arc<str>,
        tls_identity: Option<&Arc<str>>,
        context: Arc<ConnectionContext>,
    ) -> Arc<Self> {
        let stats = Arc::new(EndpointStats::default());
        if let Protocol::Http2(_) = context.protocol {
            stats.set_free_streams(0);
        }

        let scheme = if context.tls.applies_to(tls_identity) {
            Scheme::HTTPS
        } else {
            Scheme::HTTP
        };
        let idle_timeout = match context.protocol {
            Protocol::Http1 { idle_timeout, .. } => idle_timeout,
            Protocol::Http2(_) | Protocol::Tcp => Duration::ZERO,
        };
        let http2 = ConnectionSet::new(Arc::clone(&stats), Arc::clone(&context.stream_queue));
        let subchannel = Arc::new(Self {
            address: Arc::clone(address),
            scheme,
            connector: Connector::new(address, tls_identity.cloned(), Arc::clone(&context)),
            context,
            stats,
            http2: Arc::new(http2),
            http1: Arc::new(http1::Pool::new(idle_timeout)),
            received_data: Arc::default(),
            connects_without_response: AtomicU32::new(0),
            responded: Notify::new(),
            next_attempt: Mutex::new(NextAttempt::AfterBackoff),
            wake: Notify::new(),
            closing: CancellationToken::new(),
        });

        // A root span, so that a long-lived connection doesn't keep an application's span open.
        let span = tracing::debug_span!(parent: None, "endpoint", %address);
        tokio::spawn(Arc::clone(&subchannel).run().instrument(span));
        subchannel
    }

    /// Returns the authority for requests, or `None` if the address is invalid.
    pub(crate) fn authority(&self) -> Option<&Authority> {
        self.connector.authority.as_ref()
    }

    pub(crate) fn scheme(&self) -> &Scheme {
        &self.scheme
    }

    /// Reserves an HTTP/2 stream, unless there's no connection or all streams are in use.
    pub(crate) fn acquire_stream(&self) -> Option<StreamPermit> {
        self.http2.acquire()
    }

    pub(crate) fn record_response(&self) {
        self.connects_without_response.store(0, Ordering::Relaxed);

        let is_http1 = matches!(self.context.protocol, Protocol::Http1 { .. });
        if is_http1 && self.state() == ConnectionState::Reconnecting {
            self.responded.notify_one();
        }
    }

    /// Triggers outlier detection, because consecutive failures have reached their limit.
    pub(crate) fn request_outlier_check(&self) {
        self.context.outlier_check.notify_one();
    }

    /// Takes the endpoint out of rotation until a probe succeeds. HTTP/2 endpoints don't need this,
    /// because they keep a connection open and detect when it breaks.
    pub(crate) fn report_unreachable(&self) {
        let _guard = self.next_attempt.lock();
        if self.stats.is_connected() {
            self.publish(ConnectionState::Reconnecting);
            self.wake.notify_one();
        }
    }

    /// Sends a request over HTTP/1.1, on an idle connection or a new one.
    pub(crate) async fn send_http1(
        self: Arc<Self>,
        request: Request<Body>,
    ) -> Result<Response<Incoming>, Failure> {
        let connection = match self.http1.take_idle() {
            Some(idle) => Ok(idle),
            // Box this future, because it's large and most requests find an idle connection.
            None => Box::pin(self.wait_for_http1()).await,
        };
        let connection = match connection {
            Ok(connection) => connection,
            Err(error) => {
                return Err(Failure {
                    outcome: Outcome::NotSent,
                    cause: error.into(),
                    hint: None,
                    unsent: Some(request.into_body()),
                });
            }
        };

        let mut response = self.http1.send(connection, request).await;
        if let Err(failure) = &mut response
            && self.connector.tls_identity.is_some()
            && self.scheme == Scheme::HTTP
        {
            failure.hint = Some("the instance serves TLS, so set TRIMTAB_TLS");
        }
        response
    }

    /// Waits for a connect permit, then opens a connection. If an existing connection becomes idle
    /// first, returns that connection instead.
    async fn wait_for_http1(self: &Arc<Self>) -> Result<http1::Connection, ConnectError> {
        let _permit = tokio::select! {
            biased;
            idle = self.http1.next_idle() => return Ok(idle),
            permit = self.http1.acquire_connect_permit() => permit?,
        };
        if !self.stats.is_connected() {
            return Err(ConnectError::Withdrawn);
        }

        let connect = Arc::clone(self).connect_http1(ConnectionGuard::new());
        let task = AbortOnDropHandle::new(self.context.runtime.spawn(connect));
        task.await.unwrap_or(Err(ConnectError::Withdrawn))
    }

    async fn connect_http1(
        self: Arc<Self>,
        guard: ConnectionGuard,
    ) -> Result<http1::Connection, ConnectError> {
        let started = Instant::now();
        let stream = self
            .connector
            .with_limits(self.connector.connect_stream())
            .await;

        // A busy server with a short accept queue drops some new connections while still serving
        // requests. Only report the endpoint as unreachable if no response arrived during this
        // attempt.
        if stream.is_err() && !self.http1.has_responded_since(started) {
            self.report_unreachable();
        }
        Ok(self.http1.open(stream?, guard).await?)
    }

    fn set_state(&self, state: ConnectionState) {
        let mut next_attempt = self.next_attempt.lock();
        match (state, *next_attempt) {
            (ConnectionState::Disconnected, NextAttempt::Immediately) => {
                self.publish(ConnectionState::Reconnecting);
            }
            (ConnectionState::Connected, _) => {
                *next_attempt = NextAttempt::AfterBackoff;
                self.publish(state);
            }
            _ => self.publish(state),
        }
    }

    /// Publishes a state change. The `next_attempt` lock must be held.
    fn publish(&self, state: ConnectionState) {
        self.stats.set_state(state);
        self.context.changed.notify_one();
    }
}

impl Connection for Subchannel {
    fn address(&self) -> &Arc<str> {
        &self.address
    }

    fn stats(&self) -> &Arc<EndpointStats> {
        &self.stats
    }

    fn retry_now(&self) {
        let mut next_attempt = self.next_attempt.lock();
        match self.state() {
            ConnectionState::Connected => return,
            ConnectionState::Disconnected => self.publish(ConnectionState::Reconnecting),
            _ => {}
        }

        *next_attempt = NextAttempt::Immediately;
        self.wake.notify_one();
    }

    fn close(&self) {
        self.closing.cancel();
    }
}

impl fmt::Debug for Subchannel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subchannel")
            .field("address", &self.address)
            .field("state", &self.state())
            .finish_non_exhaustive()
    }
}
