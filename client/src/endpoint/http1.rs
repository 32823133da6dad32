//! An HTTP/1.1 connection pool for one endpoint.
//!
//! Each connection carries one request at a time. Connections are opened on demand, because an
//! unused one would tie up a thread on a thread-per-connection server.

mod socket;

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use http::header::{COOKIE, HOST};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Uri, Version};
use http_body::Body as _;
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;

use crate::endpoint::error::{CloseReason, ConnectError};
use crate::endpoint::failure::Failure;
use crate::endpoint::http1::socket::Socket;
use crate::endpoint::open_connections::{ConnectionGuard, is_at_hard_limit, is_at_soft_limit};
use crate::tls::ClientStream;

/// The number of connections that each endpoint may have even when the process has reached its
/// overall connection limit.
const CONNECTIONS_RESERVED: usize = 8;

/// The maximum number of concurrent connection attempts. A larger burst could overflow the server's
/// accept queue, which often holds only 128.
const CONNECTS_MAX: usize = 64;

/// How many times a request checks for room to open a connection before it tries another endpoint.
/// Only matters while the process is at its connection limit.
const CAPACITY_CHECKS: u32 = 10;
const CAPACITY_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The largest request body that a server is assumed to have read even if it refused the request.
/// Servers read this much along with the headers.
const SMALL_BODY_BYTES_MAX: u64 = 4_096;

pub(crate) struct Pool {
    idle_timeout: Duration,
    state: Mutex<State>,
    connect_permits: Semaphore,
    became_idle: Notify,
}

#[derive(Default)]
struct State {
    /// Idle connections, with the most recently used last.
    idle: Vec<IdleConnection>,
    /// Connection I/O tasks. Dropping a task closes its connection.
    tasks: JoinSet<hyper::Result<()>>,
    /// When the last response arrived, on any connection.
    last_response_at: Option<Instant>,
    is_closed: bool,
}

struct IdleConnection {
    connection: Connection,
    /// When the connection's last request completed.
    since: Instant,
}

pub(crate) struct Connection {
    sender: SendRequest<Body>,
    closed: SocketClosed,
}

/// A token that is canceled when the socket closes.
///
/// It's attached to 101 responses, because an upgraded request stays in flight for the life of its
/// socket.
#[derive(Clone)]
pub(crate) struct SocketClosed(pub(crate) CancellationToken);

impl Pool {
    pub(crate) fn new(idle_timeout: Duration) -> Self {
        Self {
            idle_timeout,
            state: Mutex::default(),
            connect_permits: Semaphore::new(CONNECTS_MAX),
            became_idle: Notify::new(),
        }
    }

    /// Takes the most recently used idle connection.
    pub(crate) fn take_idle(&self) -> Option<Connection> {
        let mut state = self.state.lock();
        while let Some(IdleConnection { connection, since }) = state.idle.pop() {
            if since.elapsed() < self.idle_timeout && connection.sender.is_ready() {
                return Some(connection);
            }
        }
        None
    }

    /// Waits for an idle connection. Cancel safe.
    pub(crate) async fn next_idle(&self) -> Connection {
        loop {
            if let Some(connection) = self.take_idle() {
                return connection;
            }
            self.became_idle.notified().await;
        }
    }

    /// Waits until another connection may be opened. Hold the permit while connecting.
    pub(crate) async fn acquire_connect_permit(&self) -> Result<SemaphorePermit<'_>, ConnectError> {
        for _ in 0..CAPACITY_CHECKS {
            if let Ok(permit) = self.connect_permits.acquire().await
                && self.has_capacity()
            {
                return Ok(permit);
            }
            sleep(CAPACITY_CHECK_INTERVAL).await;
        }
        Err(ConnectError::FileLimit)
    }

    /// Returns `true` if another connection may be opened.
    ///
    /// Without this limit, requests to one hung service could exhaust the process's file
    /// descriptors.
    fn has_capacity(&self) -> bool {
        !is_at_hard_limit() || self.state.lock().tasks.len() < CONNECTIONS_RESERVED
    }

    /// Returns `true` if any response has arrived after `time`.
    pub(crate) fn has_responded_since(&self, time: Instant) -> bool {
        self.state.lock().last_response_at > Some(time)
    }

    /// Sets up HTTP/1.1 on a newly connected stream.
    pub(crate) async fn open(
        &self,
        stream: ClientStream,
        guard: ConnectionGuard,
    ) -> Result<Connection, CloseReason> {
        let closed = CancellationToken::new();
        let socket = Socket::new(stream, (closed.clone().drop_guard(), guard));

        let (sender, connection) = handshake(TokioIo::new(socket)).await?;
        self.state.lock().tasks.spawn(connection.with_upgrades());

        Ok(Connection {
            sender,
            closed: SocketClosed(closed),
        })
    }

    /// Sends a request. The connection returns to the pool after the last byte of the response.
    pub(crate) async fn send(
        self: &Arc<Self>,
        mut connection: Connection,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, Failure> {
        to_origin_form(&mut request);
        join_cookies(request.headers_mut());
        let body_size = request.body().size_hint().upper();
        let is_upload = body_size.is_none_or(|size| size > SMALL_BODY_BYTES_MAX);

        let mut response = match connection.sender.try_send_request(request).await {
            Ok(response) => response,
            Err(error) => {
                // If a NAT timeout or server restart killed this connection, the idle connections
                // may be dead too. Discard them so that the retry gets a new connection.
                self.state.lock().idle.clear();
                return Err(Failure::from_hyper(error, Version::HTTP_11));
            }
        };
        self.state.lock().last_response_at = Some(Instant::now());

        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            response.extensions_mut().insert(connection.closed);
        } else if is_upload && !response.status().is_success() {
            // A server that leaves an upload unread may close the connection without warning, which
            // would fail the next request.
            drop(connection);
        } else if connection.sender.is_ready() {
            self.put_idle(connection);
        } else {
            let pool = Arc::clone(self);
            tokio::spawn(async move {
                if connection.sender.ready().await.is_ok() {
                    pool.put_idle(connection);
                }
            });
        }
        Ok(response)
    }

    fn put_idle(&self, connection: Connection) {
        let mut state = self.state.lock();
        if !state.is_closed {
            let since = Instant::now();
            state.idle.push(IdleConnection { connection, since });
            self.became_idle.notify_one();
        }
    }

    /// Periodically closes connections that have been idle too long. Never returns.
    pub(crate) async fn close_idle(&self) {
        const INTERVAL: Duration = Duration::from_secs(1);
        loop {
            sleep(INTERVAL).await;
            let idle_timeout = if is_at_soft_limit() {
                INTERVAL
            } else {
                self.idle_timeout
            };

            let mut state = self.state.lock();
            state
                .idle
                .retain(|idle| idle.since.elapsed() < idle_timeout);
            while state.tasks.try_join_next().is_some() {}
        }
    }

    /// Closes the pool and waits for in-flight requests to complete.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future aborts the remaining requests.
    pub(crate) async fn close(&self) {
        let mut tasks = {
            let mut state = self.state.lock();
            state.is_closed = true;
            state.idle.clear();
            mem::take(&mut state.tasks)
        };
        while tasks.join_next().await.is_some() {}
    }
}

/// Moves the URI's authority into the `Host` header (RFC 9112, section 3.2.1).
fn to_origin_form(request: &mut Request<Body>) {
    let uri = mem::take(request.uri_mut()).into_parts();

    if let Some(authority) = uri.authority
        && let Ok(host) = HeaderValue::from_str(authority.as_str())
    {
        request.headers_mut().entry(HOST).or_insert(host);
    }
    if let Some(path) = uri.path_and_query {
        *request.uri_mut() = Uri::from(path);
    }
}

/// Joins the `cookie` fields that HTTP/2 allows a client to split (RFC 9113, section 8.2.3).
fn join_cookies(headers: &mut HeaderMap) {
    let cookies = headers.get_all(COOKIE);
    if cookies.iter().count() < 2 {
        return;
    }

    let parts: Vec<&[u8]> = cookies.iter().map(HeaderValue::as_bytes).collect();
    if let Ok(mut joined) = HeaderValue::from_bytes(&parts.join(&b"; "[..])) {
        joined.set_sensitive(true);
        headers.insert(COOKIE, joined);
    }
}
