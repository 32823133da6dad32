//! The connections to one endpoint. They are opened before they are needed, monitored, and
//! reopened.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use http::uri::{Authority, Scheme};
use http::{Request, Response};
use hyper::body::Incoming;
use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::sync::{Notify, Semaphore};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use trimtab_client_core::backoff::Backoff;
use trimtab_client_core::balance::endpoint::Connection;
use trimtab_client_core::balance::endpoint_stats::{ConnectionState, EndpointStats};
use trimtab_client_core::outcome::Outcome;

use crate::connect_timeout::ConnectTimeout;
use crate::endpoint::connection_set::{ConnectionSet, StreamPermit};
use crate::endpoint::failure::Failure;
use crate::endpoint::http1;
use crate::endpoint::http2::{Http2, open};
use crate::endpoint::open_connections::ClosedEndpoints;
use crate::tls::{ClientStream, InstanceTls};

/// The longest time limit of an attempt to connect.
const CONNECT_TIMEOUT_MAX: Duration = Duration::from_secs(10);

/// Bounds of the delay between attempts.
const RETRY_FIRST: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(3);

/// After a connection that lasted this long, the next connection is opened without delay.
const STABLE_AFTER: Duration = Duration::from_secs(1);

/// TCP keepalive: idle time before the first probe, and interval between probes.
const TCP_KEEPALIVE: Duration = Duration::from_secs(5);

/// `TCP_USER_TIMEOUT` of Linux: how long sent data may stay unacknowledged.
#[cfg(target_os = "linux")]
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(10);

/// If calls wait and the server has sent nothing for this many seconds, a new connection tests
/// whether the server's process hangs.
const QUIET_SECONDS: u32 = 5;

/// While the server sends nothing, the time between such tests doubles, up to this maximum.
const QUIET_SECONDS_MAX: u32 = 60;

/// A server hangs if it sends nothing on a new connection within this time, or within the time
/// limit to connect if that is longer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The protocol of calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Protocol {
    /// Calls use HTTP/2 connections of this crate.
    Http2 {
        /// The time between pings. `None`: no pings.
        keepalive: Option<Duration>,
    },
    /// Calls use HTTP/1.1 connections of this crate. An endpoint counts as connected from a
    /// successful test until a call cannot connect.
    Http1,
    /// The caller has its own connections. This crate tests the endpoint with a TCP connection.
    Tcp,
}

/// The connections to one endpoint. A task keeps them open until [`Subchannel::close`].
pub(crate) struct Subchannel {
    address: Arc<str>,
    authority: Option<Authority>,
    /// The identity that the instance must prove. `None`: the registry knows none.
    tls_identity: Option<Arc<str>>,
    scheme: Scheme,
    stats: Arc<EndpointStats>,
    /// Notified when consecutive failures reach their limit.
    suspicion: Arc<Notify>,
    connections: Arc<ConnectionSet>,
    http1: Arc<http1::Pool>,
    /// Set at each read from one of the connections, which shows that the server does not hang.
    heard: Arc<AtomicBool>,
    /// Has one permit, so that only one lookup of the host name runs at a time.
    lookup: Arc<Semaphore>,
    connect_timeout: ConnectTimeout,
    /// Notified to end the delay before the next attempt to connect.
    retry_now: Notify,
    /// See [`ConnectionContext::connecting`].
    connecting: Weak<()>,
    /// A clone of `connecting`, while calls wait for an attempt that has not begun.
    next_attempt: Mutex<Option<Arc<()>>>,
    /// Notified when a call could not connect, although the endpoint counts as connected.
    unreachable: Notify,
    closing: CancellationToken,
}

/// Shared by the subchannels of one service.
#[derive(Debug)]
pub(crate) struct ConnectionContext {
    pub(crate) protocol: Protocol,
    pub(crate) tls: InstanceTls,
    /// Notified when the state of a subchannel changes.
    pub(crate) changed: Notify,
    /// Notified when an endpoint without a free stream has a free stream again.
    pub(crate) stream_freed: Arc<Notify>,
    /// Notified when consecutive failures of an endpoint reach their limit.
    pub(crate) suspicion: Arc<Notify>,
    /// The last failure to connect, for error messages.
    pub(crate) last_error: Mutex<Option<String>>,
    /// Limits the number of concurrent attempts to connect.
    pub(crate) attempts: Semaphore,
    /// Limits the number of concurrent lookups of host names.
    pub(crate) lookups: Arc<Semaphore>,
    /// Counts, with its strong count, the connections that are worth waiting for. While a clone
    /// exists, a call that finds no endpoint waits instead of failing.
    pub(crate) connecting: Arc<()>,
    /// A clone of `connecting`, from when a connection was opened until a picker has it.
    pub(crate) connected: Mutex<Option<Arc<()>>>,
    pub(crate) closed: ClosedEndpoints,
}

// === impl Subchannel ===

impl Subchannel {
    /// Starts to connect.
    pub(crate) fn open(
        address: &Arc<str>,
        tls_identity: Option<&Arc<str>>,
        context: Arc<ConnectionContext>,
    ) -> Arc<Self> {
        let stream_freed = Arc::clone(&context.stream_freed);
        let subchannel = Arc::new(Self {
            tls_identity: tls_identity.cloned(),
            scheme: if context.tls.applies_to(tls_identity) {
                Scheme::HTTPS
            } else {
                Scheme::HTTP
            },
            suspicion: Arc::clone(&context.suspicion),
            connecting: Arc::downgrade(&context.connecting),
            next_attempt: Mutex::new(Some(Arc::clone(&context.connecting))),
            ..Self::new(address, stream_freed)
        });

        if let Protocol::Http2 { .. } = context.protocol {
            subchannel.stats.set_free_streams(0);
        }
        tokio::spawn(run(Arc::clone(&subchannel), context));
        subchannel
    }

    fn new(address: &Arc<str>, stream_freed: Arc<Notify>) -> Self {
        let stats = Arc::new(EndpointStats::default());
        let connections = ConnectionSet::new(Arc::clone(&stats), stream_freed);
        Self {
            address: Arc::clone(address),
            authority: address.parse().ok(),
            tls_identity: None,
            scheme: Scheme::HTTP,
            stats,
            suspicion: Arc::default(),
            connections: Arc::new(connections),
            http1: Arc::default(),
            heard: Arc::default(),
            lookup: Arc::new(Semaphore::new(1)),
            connect_timeout: ConnectTimeout::new(CONNECT_TIMEOUT_MAX),
            retry_now: Notify::new(),
            connecting: Weak::new(),
            next_attempt: Mutex::new(None),
            unreachable: Notify::new(),
            closing: CancellationToken::new(),
        }
    }

    /// The authority for requests. `None` if the address is not valid.
    pub(crate) fn authority(&self) -> Option<&Authority> {
        self.authority.as_ref()
    }

    /// The scheme for requests.
    pub(crate) fn scheme(&self) -> &Scheme {
        &self.scheme
    }

    /// Takes a stream for one call. Returns `None` if all streams are in use, or there is no HTTP/2
    /// connection.
    pub(crate) fn acquire_stream(&self) -> Option<StreamPermit> {
        self.connections.acquire()
    }

    /// Wakes the task that builds pickers, because consecutive failures have reached their limit.
    pub(crate) fn suspect(&self) {
        self.suspicion.notify_one();
    }

    /// Reports that a call could not connect, so that the endpoint is tested again. HTTP/2 needs no
    /// such report, because its connections notice a lost endpoint themselves.
    pub(crate) fn report_unreachable(&self) {
        if self.state() == ConnectionState::Connected {
            self.unreachable.notify_one();
        }
    }

    /// Sends a request by HTTP/1.1, on an idle connection or on a new one.
    pub(crate) async fn send_http1(
        self: Arc<Self>,
        request: Request<Body>,
        context: Arc<ConnectionContext>,
    ) -> Result<Response<Incoming>, Failure> {
        let connected = match self.http1.take_idle() {
            Some(idle) => Ok(idle),
            // The future of a handshake is large, and most calls do not need it.
            None => Box::pin(self.connect_http1(&context)).await,
        };
        let connection = match connected {
            Ok(connection) => connection,
            Err(reason) => {
                return Err(Failure {
                    outcome: Outcome::NotSent,
                    reason: format!("the request was not sent: {reason}"),
                    unsent: Some(request.into_body()),
                });
            }
        };

        let mut response = self.http1.send(connection, request).await;
        if let Err(failure) = &mut response
            && self.tls_identity.is_some()
            && self.scheme == Scheme::HTTP
        {
            failure.reason += "; the instance serves TLS, so set TRIMTAB_TLS";
        }
        response
    }

    async fn connect_http1(
        &self,
        context: &ConnectionContext,
    ) -> Result<http1::Connection, String> {
        if !self.http1.has_room() {
            return Err(
                "this process has too many open calls for its limit of open files".to_owned(),
            );
        }

        let began = Instant::now();
        let connected = self.limit_attempt(context, self.connect_tls(context)).await;
        // A busy server with a short accept queue drops some connections, and still serves. So the
        // endpoint counts as unreachable only if it has answered no other call in the meantime.
        if connected.is_err() && !self.http1.has_answered_since(began) {
            self.report_unreachable();
        }
        self.http1.open(connected?).await
    }

    /// Runs an attempt to connect, within the limits for its time and for concurrent attempts.
    async fn limit_attempt<T>(
        &self,
        context: &ConnectionContext,
        attempt: impl Future<Output = Result<T, String>>,
    ) -> Result<T, String> {
        let permit = context
            .attempts
            .acquire()
            .await
            .map_err(|error| error.to_string())?;

        let began = Instant::now();
        let limit = self.connect_timeout.get();
        let timed_out = async {
            sleep_in_steps(ConnectTimeout::FIRST).await;
            // A slow attempt gives its permit back and goes on. Otherwise attempts to dead
            // endpoints could hold all permits, and delay the connections to live endpoints.
            drop(permit);
            sleep(limit - ConnectTimeout::FIRST).await;
        };
        let connected = tokio::select! {
            connected = attempt => connected,
            () = timed_out => Err(format!("no connection within {limit:.1?}")),
        };

        self.connect_timeout.record(began.elapsed().min(limit));
        connected
    }

    /// Opens an HTTP/2 connection. For other protocols, it only tests that a connection can be
    /// made.
    async fn attempt(&self, context: &ConnectionContext) -> Result<(), String> {
        match context.protocol {
            Protocol::Tcp => drop(self.connect_tcp(context).await?),
            Protocol::Http1 => {
                let mut stream = self.connect_tls(context).await?;
                context.tls.check_accepted(&mut stream).await?;
            }
            Protocol::Http2 { keepalive } => {
                let opened = self.connect_http2(context, keepalive, &self.heard).await?;
                self.connections.add(opened);
            }
        }
        Ok(())
    }

    async fn connect_http2(
        &self,
        context: &ConnectionContext,
        keepalive: Option<Duration>,
        heard: &Arc<AtomicBool>,
    ) -> Result<Http2, String> {
        let mut stream = self.connect_tls(context).await?;
        context.tls.check_accepted(&mut stream).await?;
        open(stream, keepalive, heard).await
    }

    /// Connects, with TLS if that applies to the instance.
    async fn connect_tls(&self, context: &ConnectionContext) -> Result<ClientStream, String> {
        let stream = self.connect_tcp(context).await?;

        let host = self.authority.as_ref().map_or("", Authority::host);
        let identity = self.tls_identity.as_ref();
        let protocol = match context.protocol {
            Protocol::Http1 => "http/1.1",
            _ => "h2",
        };
        context.tls.secure(stream, host, identity, protocol).await
    }

    async fn connect_tcp(&self, context: &ConnectionContext) -> Result<TcpStream, String> {
        if self.authority.is_none() {
            return Err("the address is not host:port".to_owned());
        }
        let connected = async { connect_tcp(&self.resolve(context).await?).await };
        connected.await.map_err(|error| error.to_string())
    }

    async fn resolve(&self, context: &ConnectionContext) -> io::Result<Vec<SocketAddr>> {
        if let Ok(numeric) = self.address.parse() {
            return Ok(vec![numeric]);
        }

        let acquire = |limit: &Arc<Semaphore>| Arc::clone(limit).acquire_owned();
        let permits = (acquire(&self.lookup).await, acquire(&context.lookups).await);
        let address = Arc::clone(&self.address);
        // A lookup cannot be cancelled. So it keeps the permits after the attempt has timed out.
        let found = spawn_blocking(move || {
            let _permits = permits;
            address.to_socket_addrs().map(Iterator::collect)
        });
        found.await?
    }

    /// Waits until another connection is needed. Returns the reason. Returns `None` if there are
    /// connections and all their streams are in use.
    async fn connection_needed(&self, protocol: Protocol) -> Option<String> {
        if let Protocol::Http2 { .. } = protocol {
            return self.connections.connection_needed().await;
        }
        if self.state() == ConnectionState::Connected {
            self.unreachable.notified().await;
        }
        Some("a caller could not reach it".to_owned())
    }

    /// Opens a new connection, and returns whether the server sends nothing on it.
    ///
    /// A refused or reset connection does not count as silence. A server that is shutting down
    /// accepts no new connections, but may still answer its calls.
    async fn is_silent(&self, context: &ConnectionContext) -> bool {
        let _permit = context.attempts.acquire().await;
        let heard = Arc::default();
        tokio::select! {
            // An error is an answer too.
            _ = self.connect_http2(context, None, &heard) => false,
            () = sleep_in_steps(PROBE_TIMEOUT.max(self.connect_timeout.get())) => true,
        }
    }

    fn set_state(&self, state: ConnectionState, context: &ConnectionContext) {
        // Discards a pending `report_unreachable`. The report is about the former state, and would
        // mark a new connection as lost.
        self.unreachable.notified().now_or_never();

        self.stats.set_state(state);
        if state == ConnectionState::Connected {
            *context.connected.lock() = Some(Arc::clone(&context.connecting));
            *self.next_attempt.lock() = None;
        }
        context.changed.notify_one();
    }

    fn went_down(&self, reason: &str, context: &ConnectionContext) {
        tracing::debug!(address = %self.address, reason, "instance not connected");
        let mut last = context.last_error.lock();
        *last = Some(format!("{}: {reason}", self.address));
        drop(last);
        self.set_state(ConnectionState::Disconnected, context);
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
        // The lock is taken before the state is read. If an attempt succeeds right now, `set_state`
        // then clears `next_attempt` after this function has set it, so no clone is left behind.
        let mut next_attempt = self.next_attempt.lock();
        // Another attempt is requested even while one is under way, because that one may have begun
        // before the instance opened its port.
        if self.state() != ConnectionState::Connected {
            *next_attempt = self.connecting.upgrade();
            self.retry_now.notify_one();
        }
    }

    fn close(&self) {
        self.closing.cancel();
    }
}

/// Runs until the subchannel is closed and its last call has ended.
async fn run(subchannel: Arc<Subchannel>, context: Arc<ConnectionContext>) {
    let connections = async {
        tokio::select! {
            () = subchannel.closing.cancelled() => {}
            () = keep_connected(&subchannel, &context) => {}
        }

        *subchannel.next_attempt.lock() = None;
        subchannel.set_state(ConnectionState::Disconnected, &context);
        subchannel.connections.close();

        finish_last_calls(&subchannel, &context).await;
    };

    let upkeep = async {
        match context.protocol {
            Protocol::Http2 { .. } => end_when_it_hangs(&subchannel, &context).await,
            Protocol::Http1 => subchannel.http1.close_idle().await,
            Protocol::Tcp => std::future::pending().await,
        }
    };

    tokio::select! {
        () = connections => {}
        () = upkeep => {}
    }
}

/// Waits until the calls of a closed subchannel have ended. Aborts its HTTP/2 connections if too
/// many closed subchannels wait, or if the identity of the instance is revoked.
async fn finish_last_calls(subchannel: &Subchannel, context: &ConnectionContext) {
    let last_calls = async {
        subchannel.connections.ended().await;
        subchannel.http1.close().await;
    };
    let reason = tokio::select! {
        biased;
        () = last_calls => return,
        _ = async { context.closed.add().await } => "too many removed instances have calls without an answer",
        () = context.tls.revoked(subchannel.tls_identity.as_deref()) => {
            "the identity of the instance is revoked"
        }
    };
    subchannel.connections.abort(reason);
}

/// Opens the first connection. Opens an additional connection when all streams are in use, and a
/// new connection when the last connection is lost. Never returns.
async fn keep_connected(subchannel: &Subchannel, context: &ConnectionContext) {
    let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MAX);
    loop {
        // Calls wait for the first attempt. They also wait for one attempt after a connection
        // broke, and after the instance became READY.
        let mut connecting = subchannel.next_attempt.lock().take();
        let connected = subchannel
            .limit_attempt(context, subchannel.attempt(context))
            .await;

        match &connected {
            Ok(()) if subchannel.state() == ConnectionState::Connected => {}
            Ok(()) => {
                tracing::debug!(address = %subchannel.address, "instance connected");
                subchannel.set_state(ConnectionState::Connected, context);
            }
            // Only an additional connection has failed. The endpoint stays connected, because its
            // other connections still take calls.
            Err(reason) if subchannel.connections.takes_calls() => {
                tracing::debug!(address = %subchannel.address, reason, "no additional connection");
            }
            Err(reason) => {
                // Dropped first, or the calls that `went_down` wakes would continue to wait.
                connecting = None;
                subchannel.went_down(reason, context);
            }
        }
        drop(connecting);

        let since = Instant::now();
        let lost = subchannel.connection_needed(context.protocol).await;
        if connected.is_ok() {
            let Some(reason) = lost else {
                // All streams are in use, so an additional connection is opened at once.
                continue;
            };

            // A connection that has lasted is replaced at once, and calls wait for that. After a
            // short one the backoff applies, or a server that closes each connection would cause a
            // busy loop.
            let was_stable = since.elapsed() >= STABLE_AFTER;
            if was_stable {
                backoff.reset();
                *subchannel.next_attempt.lock() = Some(Arc::clone(&context.connecting));
            }
            subchannel.went_down(&reason, context);
            if was_stable {
                continue;
            }
        }

        tokio::select! {
            () = sleep(backoff.next(&mut rand::rng())) => {}
            () = subchannel.retry_now.notified() => {}
        }
    }
}

/// Ends the connections and their calls when the server's process hangs. TCP does not detect that,
/// because the kernel still answers. Never returns.
///
/// It counts seconds in which this process ran. So it does not mistake a pause of this process for
/// a pause of the server.
async fn end_when_it_hangs(subchannel: &Subchannel, context: &ConnectionContext) {
    let mut quiet_seconds = 0;
    let mut next_probe = QUIET_SECONDS;

    loop {
        sleep(Duration::from_secs(1)).await;
        let has_calls = subchannel.connections.tick();
        let was_heard = subchannel.heard.swap(false, Ordering::Relaxed);
        // The silence counts only from a second with calls, because an idle server sends nothing.
        if was_heard || (quiet_seconds == 0 && !has_calls) {
            quiet_seconds = 0;
            next_probe = QUIET_SECONDS;
            continue;
        }

        quiet_seconds += 1;
        if quiet_seconds <= next_probe {
            continue;
        }

        // The test takes seconds, in which the server may have answered on an older connection.
        let hangs =
            subchannel.is_silent(context).await && !subchannel.heard.load(Ordering::Relaxed);
        if hangs {
            let reason = "the instance hangs: it answers neither calls nor new connections";
            subchannel.connections.abort(reason);
        }

        if hangs || !has_calls {
            quiet_seconds = 0;
            next_probe = QUIET_SECONDS;
        } else {
            next_probe = quiet_seconds + quiet_seconds.min(QUIET_SECONDS_MAX);
        }
    }
}

/// Connects, and sets TCP options with which the kernel detects a lost machine.
async fn connect_tcp(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(addresses).await?;
    stream.set_nodelay(true)?;

    let socket = SockRef::from(&stream);
    let keepalive = TcpKeepalive::new().with_time(TCP_KEEPALIVE);
    // On a system without this option, only waiting calls detect a lost machine.
    let _ = socket.set_tcp_keepalive(&keepalive.with_interval(TCP_KEEPALIVE));
    #[cfg(target_os = "linux")]
    let _ = socket.set_tcp_user_timeout(Some(TCP_USER_TIMEOUT));
    Ok(stream)
}

/// Sleeps in eight steps. A pause of this process counts as one step. So the process can read data
/// that arrived during the pause before the time is over.
pub(crate) async fn sleep_in_steps(time: Duration) {
    const STEPS: u32 = 8;
    for _ in 0..STEPS {
        sleep(time / STEPS).await;
    }
}

impl std::fmt::Debug for Subchannel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Subchannel")
            .field("address", &self.address)
            .field("state", &self.state())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pause_of_this_process_leaves_the_server_most_of_its_time() {
        let time = Duration::from_secs(2);
        let begun = Instant::now();
        sleep_in_steps(time).await;
        assert!(begun.elapsed() >= time);

        let waiting = tokio::spawn(sleep_in_steps(time));
        tokio::task::yield_now().await;
        tokio::time::advance(Duration::from_secs(3_600)).await;
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished(), "the server had no time");
        let begun = Instant::now();
        waiting.await.unwrap();
        assert!(begun.elapsed() >= time * 3 / 4, "{:?}", begun.elapsed());
    }
}
