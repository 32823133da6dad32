//! The HTTP/2 connections to one endpoint, and how many calls they can take.
//!
//! A server limits the number of concurrent calls on one connection, usually to 100 or 200. hyper
//! lets further calls wait. To send these calls to other endpoints, an endpoint whose connections
//! are full is not picked. Another connection is then opened, up to a maximum number. Otherwise,
//! long streams would block all other calls.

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
use crate::endpoint::http2::{Http2, Spawner};
use crate::endpoint::open_connections::{ConnectionGuard, is_at_soft_limit};

/// The maximum number of connections from one process to one endpoint that take calls.
const CONNECTIONS_MAX: usize = 8;

/// While this process has too many connections: the maximum number of connections to one endpoint
/// that only finish their calls. A server that limits the age of its connections rarely has more.
const RETIRED_MAX: usize = 2;

/// An additional connection is closed after this many seconds without a call.
const IDLE_SECONDS_MAX: u32 = 60;

/// How often to read the number of streams that a server allows. hyper does not report when it
/// changes. It is also read with each request.
const LIMIT_INTERVAL: Duration = Duration::from_secs(1);

/// The connections to one endpoint.
#[derive(Debug)]
pub(crate) struct ConnectionSet {
    state: Mutex<State>,
    /// Stores the number of free streams, for picks.
    stats: Arc<EndpointStats>,
    /// Notified when the endpoint has no free stream, or no connection.
    exhausted: Notify,
    /// Notified when the endpoint has a free stream again. All endpoints of a service share it.
    /// Calls that found no free stream wait for it.
    stream_freed: Arc<Notify>,
}

#[derive(Debug, Default)]
struct State {
    connections: Vec<Connection>,
    next_id: u64,
    /// The reason why the last connection ended.
    last_close_reason: CloseReason,
    /// Whether a request was sent since the last [`ConnectionSet::take_was_used`].
    was_used: bool,
    /// Whether a call began since the last [`ConnectionSet::tick`].
    used_since_tick: bool,
}

#[derive(Debug)]
struct Connection {
    id: u64,
    /// Sends requests. `None` means that the connection is retired: it takes no more calls, and
    /// ends with its last call.
    sender: Option<SendRequest<Body>>,
    spawner: Spawner,
    /// The number of calls in flight.
    requests: u32,
    /// The number of concurrent calls that the server allows.
    limit: u32,
    idle_seconds: u32,
    _guard: ConnectionGuard,
}

/// What an endpoint needs to take more calls.
enum Demand {
    /// There is a free stream, or another connection would not help or is not allowed.
    Nothing,
    /// All streams are in use, and an additional connection is allowed.
    Streams,
    /// The last connection was lost.
    Connection(CloseReason),
}

/// One stream of a connection, for one call. Dropping it frees the stream.
#[derive(Debug)]
pub(crate) struct StreamPermit {
    set: Arc<ConnectionSet>,
    id: u64,
    sender: SendRequest<Body>,
}

// === impl ConnectionSet ===

impl ConnectionSet {
    /// Creates a set without a connection.
    pub(crate) fn new(stats: Arc<EndpointStats>, stream_freed: Arc<Notify>) -> Self {
        Self {
            state: Mutex::default(),
            stats,
            exhausted: Notify::new(),
            stream_freed,
        }
    }

    /// Adds a connection, and passes requests on to it until it ends.
    pub(crate) fn add(self: &Arc<Self>, http2: Http2) {
        let Http2 {
            sender,
            mut requests,
            spawner,
        } = http2;
        let mut limit = requests.current_max_send_streams();
        let id = self.insert(sender, spawner, limit);

        let set = Arc::clone(self);
        tokio::spawn(async move {
            let mut limit_checks = interval(LIMIT_INTERVAL);
            let ended = poll_fn(|cx| {
                // The ticks only wake this task, so that it reads the limit again.
                while limit_checks.poll_tick(cx).is_ready() {}
                let polled = Pin::new(&mut requests).poll(cx);
                let current = requests.current_max_send_streams();
                if current != limit {
                    limit = current;
                    set.set_limit(id, limit);
                }
                polled
            });
            let ended = ended.await;

            set.retire(id, CloseReason::from_result(ended));
            // Dropping `requests` returns the unsent requests to their calls, which try again. The
            // connection is retired first, so that they do not pick it a second time.
            drop(requests);
        });
    }

    fn insert(&self, sender: SendRequest<Body>, spawner: Spawner, limit: usize) -> u64 {
        self.change(|state| {
            let id = state.next_id;
            state.next_id += 1;
            if is_at_soft_limit() {
                state.abort_retired();
            }
            state.connections.push(Connection {
                id,
                sender: Some(sender),
                spawner,
                requests: 0,
                limit: u32::try_from(limit).unwrap_or(u32::MAX),
                idle_seconds: 0,
                _guard: ConnectionGuard::new(),
            });
            id
        })
    }

    fn set_limit(&self, id: u64, limit: usize) {
        self.change_connection(id, |connection| {
            connection.limit = u32::try_from(limit).unwrap_or(u32::MAX);
        });
    }

    /// Sends no more calls to a connection. Calls in flight may continue.
    fn retire(&self, id: u64, reason: CloseReason) {
        self.change(|state| {
            let mut connections = state.connections.iter_mut();
            let connection = connections.find(|connection| connection.id == id);
            if connection.is_some_and(|connection| connection.sender.take().is_some()) {
                state.last_close_reason = reason;
            }
        });
    }

    /// Takes a stream for one call, from the first connection that has a free stream.
    pub(crate) fn acquire(self: &Arc<Self>) -> Option<StreamPermit> {
        let mut state = self.state();
        let connection = state
            .connections
            .iter_mut()
            .find(|connection| connection.sender.is_some() && connection.free() > 0)?;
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

    /// Whether a request was sent since this was last called. It doesn't require a response,
    /// because in a burst GOAWAY can overtake all of them.
    pub(crate) fn take_was_used(&self) -> bool {
        std::mem::take(&mut self.state().was_used)
    }

    /// Waits until no connection accepts requests.
    pub(crate) async fn wait_until_disconnected(&self) {
        while self.state().open().next().is_some() {
            self.exhausted.notified().await;
        }
    }

    /// Waits until the endpoint needs another connection. Returns the reason why the last
    /// connection ended. Returns `None` if there are connections and all their streams are in use.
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

    /// Sends no more calls to any connection. Calls in flight continue.
    pub(crate) fn close(&self) {
        self.change(|state| {
            for connection in &mut state.connections {
                connection.sender = None;
            }
        });
    }

    /// Waits until the last call has ended. Call it after [`ConnectionSet::close`].
    pub(crate) async fn ended(&self) {
        while !self.state().connections.is_empty() {
            self.exhausted.notified().await;
        }
    }

    /// Ends all connections at once, with the calls on them.
    pub(crate) fn abort(&self, reason: CloseReason) {
        self.change(|state| {
            for connection in &mut state.connections {
                connection.sender = None;
                connection.spawner.abort();
            }
            state.last_close_reason = reason;
        });
    }

    /// Closes additional connections that were idle for too long. Call it once a second. Returns
    /// whether there were calls since the last time.
    pub(crate) fn tick(&self) -> bool {
        self.change(|state| {
            let has_requests = state
                .connections
                .iter()
                .any(|connection| connection.requests > 0);

            let connections = state.connections.iter_mut();
            let open = connections.filter(|connection| connection.sender.is_some());
            // The first connection stays open, for the next call.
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

    /// Changes the state, removes retired connections without calls, and publishes the result.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state();
        let changed = change(&mut state);
        state
            .connections
            .retain(|connection| connection.sender.is_some() || connection.requests > 0);
        self.publish(&state);
        changed
    }

    /// Informs picks, waiting calls, and the task that opens connections.
    fn publish(&self, state: &State) {
        let free = state
            .open()
            .map(Connection::free)
            .fold(0, u32::saturating_add);
        let before = self.stats.set_free_streams(free);
        if free == 0 {
            self.exhausted.notify_one();
        } else if before == 0 {
            self.stream_freed.notify_waiters();
        }
    }

    fn change_connection(&self, id: u64, change: impl FnOnce(&mut Connection)) {
        self.change(|state| {
            if let Some(connection) = state
                .connections
                .iter_mut()
                .find(|connection| connection.id == id)
            {
                change(connection);
            }
        });
    }
}

impl State {
    /// The connections that take calls.
    fn open(&self) -> impl Iterator<Item = &Connection> {
        self.connections
            .iter()
            .filter(|connection| connection.sender.is_some())
    }

    /// Ends connections that take no more calls, with their last calls, except the newest
    /// [`RETIRED_MAX`]. A server could otherwise use up the files of this process: it closes each
    /// connection for new calls, and never answers the calls on it.
    fn abort_retired(&self) {
        let retired = self
            .connections
            .iter()
            .filter(|connection| connection.sender.is_none());
        for connection in retired.rev().skip(RETIRED_MAX) {
            connection.spawner.abort();
        }
    }

    fn demand(&self) -> Demand {
        // A connection with a limit of 0 does not count as full. Its server would allow no stream
        // on an additional connection either.
        let is_full = |connection: &Connection| connection.limit > 0 && connection.free() == 0;
        match self.open().count() {
            0 => Demand::Connection(self.last_close_reason.clone()),
            1..CONNECTIONS_MAX if self.open().all(is_full) && !is_at_soft_limit() => {
                Demand::Streams
            }
            _ => Demand::Nothing,
        }
    }
}

impl Connection {
    /// The number of free streams. 0 while the server allows fewer calls than are in flight.
    fn free(&self) -> u32 {
        self.limit.saturating_sub(self.requests)
    }
}

// === impl StreamPermit ===

impl StreamPermit {
    /// Sends the request of the call.
    pub(crate) fn send(&mut self, request: Request<Body>) -> PendingResponse {
        let response = self.sender.try_send_request(request);
        Box::pin(response.map_err(|error| Failure::from_hyper(error, Version::HTTP_2)))
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        self.set
            .change_connection(self.id, |connection| connection.requests -= 1);
    }
}

#[cfg(test)]
mod tests {
    use hyper_util::rt::TokioIo;
    use tokio::io::AsyncReadExt;
    use tokio::time::timeout;

    use super::*;

    /// Adds a connection without a peer, with this limit of streams. Returns its id.
    async fn connect(set: &Arc<ConnectionSet>, limit: usize) -> u64 {
        let (near, _far) = tokio::io::duplex(1024);
        let spawner = Spawner::default();
        let opened = hyper::client::conn::http2::handshake(spawner.clone(), TokioIo::new(near));
        let (sender, _) = opened.await.unwrap();
        set.insert(sender, spawner, limit)
    }

    fn set() -> (Arc<ConnectionSet>, Arc<EndpointStats>) {
        let stats = Arc::new(EndpointStats::default());
        stats.set_state(trimtab_client_core::balance::endpoint_stats::ConnectionState::Connected);
        stats.set_free_streams(0);
        let set = ConnectionSet::new(Arc::clone(&stats), Arc::default());
        (Arc::new(set), stats)
    }

    /// The number of streams that can be acquired now.
    fn free(set: &Arc<ConnectionSet>) -> usize {
        let permits: Vec<_> = std::iter::from_fn(|| set.acquire()).collect();
        permits.len()
    }

    #[tokio::test]
    async fn streams_are_limited_by_what_the_server_allows_now() {
        let (set, stats) = set();
        let connection = connect(&set, 0).await;
        assert_eq!((free(&set), stats.is_available()), (0, false));
        assert!(matches!(set.state().demand(), Demand::Nothing));
        set.set_limit(connection, 2);
        let first = set.acquire().unwrap();
        assert!(stats.is_available());
        let second = set.acquire().unwrap();
        assert_eq!((free(&set), stats.is_available()), (0, false));
        assert!(matches!(set.state().demand(), Demand::Streams));
        set.set_limit(connection, 1);
        drop(first);
        assert_eq!((free(&set), stats.is_available()), (0, false));
        drop(second);
        assert_eq!((free(&set), stats.is_available()), (1, true));
        set.set_limit(connection, usize::MAX);
        assert!(stats.is_available());
    }

    #[tokio::test]
    async fn full_connections_hide_no_free_stream_of_another() {
        let (set, stats) = set();
        let full = connect(&set, 3).await;
        let _streams: Vec<_> = (0..3).map(|_| set.acquire().unwrap()).collect();
        set.set_limit(full, 1);
        connect(&set, 1).await;
        assert!(stats.is_available());
        assert_eq!(free(&set), 1);
    }

    #[tokio::test]
    async fn calls_of_an_ended_connection_free_no_stream_of_the_next() {
        let (set, stats) = set();
        let lost = connect(&set, 1).await;
        let call = set.acquire().unwrap();
        set.retire(lost, CloseReason::Closed);
        assert!(matches!(set.state().demand(), Demand::Connection(_)));
        connect(&set, 1).await;
        drop(call);
        assert_eq!((free(&set), stats.is_available()), (1, true));
    }

    #[tokio::test]
    async fn oldest_retired_connections_end_with_their_calls_when_files_run_out() {
        let (set, _) = set();
        let mut peers = Vec::new();
        for _ in 0..=RETIRED_MAX {
            let (near, far) = tokio::io::duplex(1024);
            let spawner = Spawner::default();
            let opened = hyper::client::conn::http2::handshake(spawner.clone(), TokioIo::new(near));
            let (sender, requests) = opened.await.unwrap();
            let retired = set.insert(sender, spawner, 1);
            let call = set.acquire().unwrap();
            set.retire(retired, CloseReason::Closed);
            peers.push((far, requests, call));
        }
        set.state().abort_retired();
        let mut sent = Vec::new();
        let (first, ..) = &mut peers[0];
        first.read_to_end(&mut sent).await.unwrap();
        let (second, ..) = &mut peers[1];
        let ended = timeout(Duration::from_millis(10), second.read_to_end(&mut sent)).await;
        assert!(ended.is_err(), "the connection is still open");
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
        assert_eq!(set.state().open().count(), 2);
        drop(requests);
        for _ in 0..IDLE_SECONDS_MAX {
            assert!(!set.tick());
        }
        assert_eq!(set.state().open().count(), 1);
        assert_eq!(free(&set), 1);
    }
}
