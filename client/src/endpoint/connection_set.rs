//! Manages an endpoint's HTTP/2 connections and their stream capacity.
//!
//! Servers limit concurrent streams per connection, typically to 100 or 200, and hyper queues any
//! excess. Long-lived streams could therefore block all other requests. To avoid that, an endpoint
//! whose connections are full opens another connection, up to a limit. The picker skips the
//! endpoint in the meantime.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryFutureExt;
use http::{Request, Version};
use hyper::client::conn::http2::SendRequest;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::interval;
use tonic::body::Body;
use trimtab_client_core::balance::endpoint_stats::EndpointStats;

use crate::endpoint::error::CloseReason;
use crate::endpoint::failure::{Failure, PendingResponse};
use crate::endpoint::http2::{ConnectionExecutor, Http2Connection};
use crate::endpoint::open_connections::{ConnectionGuard, is_at_soft_limit};
use crate::endpoint::stream_queue::{Offer, StreamQueue};

/// Maximum active connections per endpoint.
const CONNECTIONS_MAX: usize = 8;

/// How many retired connections an endpoint may keep while the process is at its connection limit.
/// A retired connection only finishes its in-flight requests. Even when a server enforces a maximum
/// connection age, there are rarely more than this many.
const RETIRED_MAX: usize = 2;

/// Idle timeout for every connection except the first.
const IDLE_SECONDS_MAX: u32 = 60;

/// How often to poll the server's stream limit, since hyper doesn't signal changes. The limit is
/// also checked on every request.
const STREAM_LIMIT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The HTTP/2 connections to one endpoint.
#[derive(Debug)]
pub(crate) struct ConnectionSet {
    state: Mutex<State>,
    /// Where the free stream count is published for the picker.
    stats: Arc<EndpointStats>,
    /// Notified when the endpoint has no free stream, or no connection.
    exhausted: Notify,
    offer: Arc<Offer>,
}

#[derive(Debug, Default)]
struct State {
    connections: Vec<Connection>,
    next_id: u64,
    last_close_reason: CloseReason,
    /// Whether a request has started since the last [`ConnectionSet::take_was_used`]. Used after a
    /// disconnect to decide whether the connection was healthy.
    was_used: bool,
    /// Whether a request has started since the last [`ConnectionSet::tick`]. Keeps the endpoint
    /// from looking idle when its requests start and finish between ticks.
    used_since_tick: bool,
}

#[derive(Debug)]
struct Connection {
    id: u64,
    /// `None` once the connection is retired. A retired connection accepts no new requests, and
    /// closes when its last request completes.
    sender: Option<SendRequest<Body>>,
    executor: ConnectionExecutor,
    /// Number of in-flight requests.
    requests: u32,
    /// The server's limit on concurrent streams.
    stream_limit: u32,
    idle_seconds: u32,
    _guard: ConnectionGuard,
}

/// Whether the endpoint needs another connection, and why.
enum Demand {
    /// No new connection is needed: a stream is free, another connection wouldn't help, or a
    /// connection limit has been reached.
    Nothing,
    /// All streams are in use, and an additional connection is allowed.
    Streams,
    /// The last connection was lost.
    Connection(CloseReason),
}

/// A reservation for one stream, which is released on drop.
#[derive(Debug)]
pub(crate) struct StreamPermit {
    set: Arc<ConnectionSet>,
    id: u64,
    sender: SendRequest<Body>,
}

// === impl ConnectionSet ===

impl ConnectionSet {
    pub(crate) fn new(stats: Arc<EndpointStats>, queue: Arc<StreamQueue>) -> Self {
        Self {
            state: Mutex::default(),
            offer: Arc::new(Offer::new(queue, Arc::clone(&stats))),
            stats,
            exhausted: Notify::new(),
        }
    }

    /// Adds a connection and spawns a task to drive it until it closes.
    pub(crate) fn add(self: &Arc<Self>, http2: Http2Connection) {
        let Http2Connection {
            sender,
            mut connection,
            executor,
        } = http2;
        let mut stream_limit = connection.current_max_send_streams();
        let id = self.insert(sender, executor, stream_limit);

        let set = Arc::clone(self);
        tokio::spawn(async move {
            let mut limit_checks = interval(STREAM_LIMIT_POLL_INTERVAL);
            let closed = poll_fn(|cx| {
                // The ticks only wake this task, so that it reads the limit again.
                while limit_checks.poll_tick(cx).is_ready() {}
                let polled = Pin::new(&mut connection).poll(cx);
                let current = connection.current_max_send_streams();
                if current != stream_limit {
                    stream_limit = current;
                    set.set_limit(id, stream_limit);
                }
                polled
            });
            let result = closed.await;

            set.retire(id, CloseReason::from_result(result));
            // This must come after `retire`. Dropping `connection` hands its queued requests back
            // to be retried, and those retries mustn't pick the same connection again.
            drop(connection);
        });
    }

    fn insert(
        &self,
        sender: SendRequest<Body>,
        executor: ConnectionExecutor,
        stream_limit: usize,
    ) -> u64 {
        self.update(|state| {
            let id = state.next_id;
            state.next_id += 1;
            if is_at_soft_limit() {
                state.abort_retired();
            }
            state.connections.push(Connection {
                id,
                sender: Some(sender),
                executor,
                requests: 0,
                stream_limit: u32::try_from(stream_limit).unwrap_or(u32::MAX),
                idle_seconds: 0,
                _guard: ConnectionGuard::new(),
            });
            id
        })
    }

    fn set_limit(&self, id: u64, stream_limit: usize) {
        self.update_connection(id, |connection| {
            connection.stream_limit = u32::try_from(stream_limit).unwrap_or(u32::MAX);
        });
    }

    /// Stops sending new requests on a connection. In-flight requests may still complete.
    fn retire(&self, id: u64, reason: CloseReason) {
        self.update(|state| {
            if let Some(connection) = state.connection_mut(id)
                && connection.sender.is_some()
            {
                connection.sender = None;
                state.last_close_reason = reason;
            }
        });
    }

    /// Reserves a stream on the first connection that has one free.
    pub(crate) fn acquire(self: &Arc<Self>) -> Option<StreamPermit> {
        let mut state = self.state();
        let connection = state
            .connections
            .iter_mut()
            .find(|connection| connection.sender.is_some() && connection.free_streams() > 0)?;
        let id = connection.id;
        let sender = connection.sender.clone()?;

        connection.requests += 1;
        state.used_since_tick = true;
        state.was_used = true;
        self.publish(&state);
        drop(state);

        Some(StreamPermit {
            set: Arc::clone(self),
            id,
            sender,
        })
    }

    /// Returns `true` if a request has been sent since this method was last called.
    ///
    /// This tracks requests rather than responses. During a burst, a healthy server can send GOAWAY
    /// before its first response.
    pub(crate) fn take_was_used(&self) -> bool {
        std::mem::take(&mut self.state().was_used)
    }

    /// Waits until no connection accepts requests.
    pub(crate) async fn wait_until_disconnected(&self) {
        while self.state().active_connections().next().is_some() {
            self.exhausted.notified().await;
        }
    }

    /// Waits until the endpoint needs another connection.
    ///
    /// Returns the close reason if the last connection was lost, or `None` if the existing
    /// connections are merely full.
    pub(crate) async fn connection_needed(&self) -> Option<CloseReason> {
        loop {
            let demand = self.state().demand();
            match demand {
                Demand::Nothing => self.exhausted.notified().await,
                Demand::Streams => return None,
                Demand::Connection(last_close_reason) => return Some(last_close_reason),
            }
        }
    }

    /// Retires every connection, letting in-flight requests complete.
    pub(crate) fn close(&self) {
        self.update(|state| {
            for connection in &mut state.connections {
                connection.sender = None;
            }
        });
    }

    /// Waits for in-flight requests to complete after [`ConnectionSet::close`].
    pub(crate) async fn wait_until_drained(&self) {
        while !self.state().connections.is_empty() {
            self.exhausted.notified().await;
        }
    }

    /// Closes every connection immediately, failing its in-flight requests.
    pub(crate) fn abort(&self, reason: CloseReason) {
        self.update(|state| {
            for connection in &mut state.connections {
                connection.sender = None;
                connection.executor.abort();
            }
            state.last_close_reason = reason;
        });
    }

    /// Closes extra connections that have been idle too long. Must be called once a second.
    ///
    /// Returns `true` if any request was in flight since the previous tick.
    pub(crate) fn tick(&self) -> bool {
        self.update(|state| {
            let has_requests = state
                .connections
                .iter()
                .any(|connection| connection.requests > 0);

            let connections = state.connections.iter_mut();
            let open = connections.filter(|connection| connection.sender.is_some());
            // Keep the first connection open even when idle.
            for connection in open.skip(1) {
                connection.idle_seconds = match connection.requests {
                    0 => connection.idle_seconds + 1,
                    _ => 0,
                };
                if connection.idle_seconds >= IDLE_SECONDS_MAX {
                    connection.sender = None;
                }
            }

            std::mem::take(&mut state.used_since_tick) || has_requests
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Applies `update`, drops retired connections that have finished, and publishes the result.
    fn update<T>(&self, update: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state();
        let result = update(&mut state);
        state
            .connections
            .retain(|connection| connection.sender.is_some() || connection.requests > 0);
        self.publish(&state);
        result
    }

    /// Publishes the free stream count, waking a blocked request or the connection task as needed.
    fn publish(&self, state: &State) {
        let free_streams = state
            .active_connections()
            .map(Connection::free_streams)
            .fold(0, u32::saturating_add);
        let before = self.stats.set_free_streams(free_streams);
        if free_streams == 0 {
            self.exhausted.notify_one();
        } else if before == 0 {
            self.offer.restart();
        } else if free_streams > before {
            // The request that holds the offer may not be polled for a long time.
            self.offer.advance();
        }
    }

    fn update_connection(&self, id: u64, update: impl FnOnce(&mut Connection)) {
        self.update(|state| {
            if let Some(connection) = state.connection_mut(id) {
                update(connection);
            }
        });
    }
}

impl State {
    fn connection_mut(&mut self, id: u64) -> Option<&mut Connection> {
        self.connections
            .iter_mut()
            .find(|connection| connection.id == id)
    }

    /// Returns the connections that haven't been retired.
    fn active_connections(&self) -> impl Iterator<Item = &Connection> {
        self.connections
            .iter()
            .filter(|connection| connection.sender.is_some())
    }

    /// Aborts all but the newest [`RETIRED_MAX`] retired connections.
    ///
    /// Without this, a server could exhaust our file descriptors by sending GOAWAY on every
    /// connection and never responding to its requests.
    fn abort_retired(&self) {
        let retired = self
            .connections
            .iter()
            .filter(|connection| connection.sender.is_none());
        for connection in retired.rev().skip(RETIRED_MAX) {
            connection.executor.abort();
        }
    }

    fn demand(&self) -> Demand {
        // Don't treat a connection with a stream limit of 0 as full. Opening another connection
        // wouldn't help, since the server would give it the same limit.
        let is_full =
            |connection: &Connection| connection.stream_limit > 0 && connection.free_streams() == 0;
        match self.active_connections().count() {
            0 => Demand::Connection(self.last_close_reason.clone()),
            1..CONNECTIONS_MAX if self.active_connections().all(is_full) && !is_at_soft_limit() => {
                Demand::Streams
            }
            _ => Demand::Nothing,
        }
    }
}

impl Connection {
    /// Returns the number of free streams, or 0 if the server lowered its limit below current
    /// usage.
    fn free_streams(&self) -> u32 {
        self.stream_limit.saturating_sub(self.requests)
    }
}

// === impl StreamPermit ===

impl StreamPermit {
    pub(crate) fn send(&mut self, request: Request<Body>) -> PendingResponse {
        let response = self.sender.try_send_request(request);
        Box::pin(response.map_err(|error| Failure::from_hyper(error, Version::HTTP_2)))
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        self.set
            .update_connection(self.id, |connection| connection.requests -= 1);
    }
}

#[cfg(test)]
mod tests {
    use hyper_util::rt::TokioIo;
    use tokio::io::AsyncReadExt;
    use tokio::time::timeout;

    use super::*;

    /// Adds a dummy connection with the given stream limit and returns its ID.
    async fn connect(set: &Arc<ConnectionSet>, stream_limit: usize) -> u64 {
        let (near, _far) = tokio::io::duplex(1024);
        let executor = ConnectionExecutor::default();
        let opened = hyper::client::conn::http2::handshake(executor.clone(), TokioIo::new(near));
        let (sender, _) = opened.await.unwrap();
        set.insert(sender, executor, stream_limit)
    }

    fn set() -> (Arc<ConnectionSet>, Arc<EndpointStats>) {
        let stats = Arc::new(EndpointStats::default());
        stats.set_state(trimtab_client_core::balance::endpoint_stats::ConnectionState::Connected);
        stats.set_free_streams(0);
        let set = ConnectionSet::new(Arc::clone(&stats), Arc::default());
        (Arc::new(set), stats)
    }

    /// Returns how many streams can currently be acquired.
    fn free_streams(set: &Arc<ConnectionSet>) -> usize {
        let permits: Vec<_> = std::iter::from_fn(|| set.acquire()).collect();
        permits.len()
    }

    #[tokio::test]
    async fn streams_are_limited_by_what_the_server_allows_now() {
        let (set, stats) = set();
        let connection = connect(&set, 0).await;
        assert_eq!((free_streams(&set), stats.is_available()), (0, false));
        assert!(matches!(set.state().demand(), Demand::Nothing));
        set.set_limit(connection, 2);
        let first = set.acquire().unwrap();
        assert!(stats.is_available());
        let second = set.acquire().unwrap();
        assert_eq!((free_streams(&set), stats.is_available()), (0, false));
        assert!(matches!(set.state().demand(), Demand::Streams));
        set.set_limit(connection, 1);
        drop(first);
        assert_eq!((free_streams(&set), stats.is_available()), (0, false));
        drop(second);
        assert_eq!((free_streams(&set), stats.is_available()), (1, true));
        set.set_limit(connection, usize::MAX);
        assert!(stats.is_available());
    }

    #[tokio::test]
    async fn overcommitted_connection_does_not_hide_other_free_streams() {
        let (set, stats) = set();
        let full = connect(&set, 3).await;
        let _streams: Vec<_> = (0..3).map(|_| set.acquire().unwrap()).collect();
        set.set_limit(full, 1);
        connect(&set, 1).await;
        assert!(stats.is_available());
        assert_eq!(free_streams(&set), 1);
    }

    #[tokio::test]
    async fn retired_connection_does_not_release_streams_to_its_replacement() {
        let (set, stats) = set();
        let lost = connect(&set, 1).await;
        let call = set.acquire().unwrap();
        set.retire(lost, CloseReason::Closed);
        assert!(matches!(set.state().demand(), Demand::Connection(_)));
        connect(&set, 1).await;
        drop(call);
        assert_eq!((free_streams(&set), stats.is_available()), (1, true));
    }

    #[tokio::test]
    async fn oldest_retired_connections_are_aborted_at_the_file_limit() {
        let (set, _) = set();
        let mut peers = Vec::new();
        for _ in 0..=RETIRED_MAX {
            let (near, far) = tokio::io::duplex(1024);
            let executor = ConnectionExecutor::default();
            let opened =
                hyper::client::conn::http2::handshake(executor.clone(), TokioIo::new(near));
            let (sender, connection) = opened.await.unwrap();
            let retired = set.insert(sender, executor, 1);
            let call = set.acquire().unwrap();
            set.retire(retired, CloseReason::Closed);
            peers.push((far, connection, call));
        }
        set.state().abort_retired();
        let mut sent = Vec::new();
        let (first, ..) = &mut peers[0];
        first.read_to_end(&mut sent).await.unwrap();
        let (second, ..) = &mut peers[1];
        let result = timeout(Duration::from_millis(10), second.read_to_end(&mut sent)).await;
        assert!(result.is_err(), "the newer connection should stay open");
    }

    #[tokio::test]
    async fn additional_connection_is_closed_when_it_was_idle_for_a_minute() {
        let (set, _) = set();
        connect(&set, 1).await;
        connect(&set, 1).await;
        let requests = [set.acquire().unwrap(), set.acquire().unwrap()];
        for _ in 0..IDLE_SECONDS_MAX {
            assert!(set.tick());
        }
        assert_eq!(set.state().active_connections().count(), 2);
        drop(requests);
        for _ in 0..IDLE_SECONDS_MAX {
            assert!(!set.tick());
        }
        assert_eq!(set.state().active_connections().count(), 1);
        assert_eq!(free_streams(&set), 1);
    }
}
