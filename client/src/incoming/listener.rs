//! Accepts connections, sets their options, and completes their TLS handshakes.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use std::{fmt, io};

use futures_util::TryStreamExt as _;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, Sleep, sleep, sleep_until, timeout};
use tokio_stream::Stream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::incoming::connection::{Caller, IncomingConnection};
use crate::incoming::open_connections::OpenConnections;
use crate::open_files::{FILE_LIMIT, is_exhausted};
use crate::tls::{self, Credentials};

/// TLS handshake timeout, matching gRPC clients. A cold JVM can take several seconds.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum concurrent handshakes, further capped at an eighth of the file descriptor limit.
/// Additional connections wait in the kernel's accept queue.
const HANDSHAKES_MAX: usize = 256;

/// How long a handshake may run before the listener evicts it to make room for a new one. Only
/// applies at the limit on concurrent handshakes.
///
/// Without eviction, anyone could lock callers out by starting handshakes and never finishing them.
const EVICT_AFTER: Duration = Duration::from_secs(2);

/// How long the listener assumes that it's being flooded after it evicts a handshake.
///
/// During this period, it evicts handshakes sooner, after `FLOOD_EVICT_AFTER`, so that stalled
/// connections don't fill the accept queue faster than it can evict them.
const FLOOD_PERIOD: Duration = Duration::from_secs(10);
const FLOOD_EVICT_AFTER: Duration = Duration::from_millis(100);

/// Delay after an accept error, such as running out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// Minimum interval between warnings about rejected connections.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// TCP keepalive idle time and probe interval, matching Go's servers. Without keepalives,
/// connections from a dead host would stay open forever.
const TCP_KEEPALIVE: Duration = Duration::from_secs(15);

/// A stream of connections to an [`Instance`](crate::Instance).
///
/// Pass it to tonic's `serve_with_incoming_shutdown`, or to `axum::serve` with the `axum` feature
/// enabled.
///
/// Connections have `TCP_NODELAY` and TCP keepalive enabled. The stream never ends or fails,
/// because accept errors are logged and retried.
pub struct Incoming {
    pub(super) listener: TcpListener,
    /// `None` when serving plaintext.
    tls: Option<ServerTls>,
    connections: Connections,
    handshakes: JoinSet<io::Result<SecuredConnection>>,
    /// The tasks in `handshakes`, oldest first. Some may have finished.
    handshake_order: VecDeque<PendingHandshake>,
    /// Wakes the listener when the oldest handshake can be evicted.
    eviction_timer: Option<Pin<Box<Sleep>>>,
    /// The end of the current [`FLOOD_PERIOD`]. In the past if there is no flood.
    flood_until: Instant,
    /// Tracks connections per identity, so that no caller can exhaust our file descriptors.
    identity_limiter: OpenConnections,
    /// The [`ACCEPT_BACKOFF`] timer, if the last accept failed.
    backoff: Option<Pin<Box<Sleep>>>,
    /// Rejected connections are logged at debug level until this time.
    next_warning: Instant,
}

/// How an instance serves TLS.
#[derive(Clone)]
pub(crate) struct ServerTls {
    pub(crate) credentials: Credentials,
    /// Whether the instance also accepts plaintext callers. Mirrors the registry's own setting.
    pub(crate) allow_plaintext: Arc<AtomicBool>,
    /// Identity filter. If `None`, any caller with a valid certificate is allowed.
    pub(crate) allow: Option<AllowCaller>,
}

pub(crate) type AllowCaller = Arc<dyn Fn(&str) -> bool + Send + Sync>;

/// Tracks all of an instance's connections. This includes upgraded connections, such as WebSockets,
/// which the HTTP server no longer manages.
#[derive(Debug, Clone, Default)]
pub(crate) struct Connections {
    pub(crate) open: TaskTracker,
    /// Aborts every connection, along with its in-flight requests.
    pub(crate) abort: CancellationToken,
}

struct PendingHandshake {
    started_at: Instant,
    task: AbortHandle,
}

/// A connection after its handshake.
struct SecuredConnection {
    connection: IncomingConnection,
    /// A message on this channel closes the connection.
    evict_tx: oneshot::Sender<()>,
}

impl Incoming {
    pub(crate) fn new(listener: TcpListener, tls: Option<ServerTls>) -> Self {
        Self {
            listener,
            tls,
            connections: Connections::default(),
            handshakes: JoinSet::new(),
            handshake_order: VecDeque::new(),
            eviction_timer: None,
            flood_until: Instant::now(),
            // Leave a quarter of the file descriptors for the rest of the process.
            identity_limiter: OpenConnections::new(*FILE_LIMIT - *FILE_LIMIT / 4),
            backoff: None,
            next_warning: Instant::now(),
        }
    }

    /// Makes tonic add a [`Caller`] to each request's extensions.
    ///
    /// tonic only supports one kind of connect info, so `Request::remote_addr` then returns `None`
    /// unless you also add the [`restore_addresses`](super::restore_addresses) interceptor.
    pub fn with_callers(
        self,
    ) -> impl Stream<Item = Result<IncomingConnection<Caller>, Infallible>> {
        self.map_ok(IncomingConnection::with_caller)
    }

    pub(crate) fn connections(&self) -> Connections {
        self.connections.clone()
    }

    /// Returns the next connection that is ready for requests.
    pub(super) fn poll_accept(&mut self, cx: &mut Context<'_>) -> Poll<IncomingConnection> {
        while self.poll_capacity(cx).is_ready()
            && let Poll::Ready((socket, address)) = self.poll_socket(cx)
        {
            if let Err(error) = set_options(&socket) {
                tracing::debug!(%error, %address, "failed to set socket options");
            }
            match self.tls.clone() {
                Some(tls) => self.start_handshake(socket, address, tls),
                None => return Poll::Ready(self.accept_plaintext(socket, address)),
            }
        }

        while let Some(finished) = ready!(self.handshakes.poll_join_next(cx)) {
            // There's room for another handshake now.
            cx.waker().wake_by_ref();

            match finished {
                Ok(Ok(secured)) => match self.admit(secured) {
                    Ok(connection) => return Poll::Ready(connection),
                    Err(error) => self.log_rejection(&error),
                },
                Ok(Err(error)) => self.log_rejection(&error),
                Err(error) => tracing::debug!(%error, "TLS handshake aborted"),
            }
        }

        // No handshakes are in progress, so the next incoming connection will wake this task.
        Poll::Pending
    }

    /// Applies the per-identity connection limit.
    fn admit(&mut self, secured: SecuredConnection) -> io::Result<IncomingConnection> {
        let SecuredConnection {
            connection,
            evict_tx,
        } = secured;
        if let Some(identity) = &connection.caller().identity
            && !self.identity_limiter.admit(identity, evict_tx)
        {
            return Err(io::Error::other(format!(
                "{identity} has too many connections"
            )));
        }
        Ok(connection)
    }

    /// Logs a rejected connection. Anyone can cause a rejection, so warnings are limited to one per
    /// minute.
    fn log_rejection(&mut self, error: &io::Error) {
        // TCP health checks connect and immediately disconnect.
        let is_health_check = matches!(
            error.kind(),
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset
        );
        if is_health_check || Instant::now() < self.next_warning {
            tracing::debug!(%error, "rejected an incoming connection");
        } else {
            tracing::warn!(%error, "rejected an incoming connection");
            self.next_warning = Instant::now() + WARNING_INTERVAL;
        }
    }

    fn poll_socket(&mut self, cx: &mut Context<'_>) -> Poll<(TcpStream, SocketAddr)> {
        loop {
            if let Some(backoff) = &mut self.backoff {
                ready!(backoff.as_mut().poll(cx));
            }

            let error = match ready!(self.listener.poll_accept(cx)) {
                Ok(accepted) => {
                    self.backoff = None;
                    return Poll::Ready(accepted);
                }
                Err(error) => error,
            };

            if self.backoff.is_none() {
                tracing::warn!(%error, "failed to accept a connection; retrying");
            }
            if is_exhausted(&error) {
                // Only evict from identities that hold over an eighth of the file descriptors.
                self.identity_limiter.reclaim_descriptors(*FILE_LIMIT / 8);
            }
            self.backoff = Some(Box::pin(sleep(ACCEPT_BACKOFF)));
        }
    }

    fn accept_plaintext(&self, socket: TcpStream, address: SocketAddr) -> IncomingConnection {
        let caller = Caller {
            address,
            local_address: socket.local_addr().ok(),
            identity: None,
        };
        let aborted = self.connections.abort.clone().cancelled_owned();
        IncomingConnection::new(
            tls::plaintext(socket),
            caller,
            &self.connections.open,
            aborted,
        )
    }

    /// Waits until another handshake can start, evicting a stalled one if necessary.
    fn poll_capacity(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let handshakes_max = HANDSHAKES_MAX.min(*FILE_LIMIT / 8);
        if self.handshake_order.len() >= handshakes_max {
            self.handshake_order
                .retain(|pending| !pending.task.is_finished());
        }

        if self.handshake_order.len() >= handshakes_max
            && let Some(oldest) = self.handshake_order.front()
        {
            let evict_after = if Instant::now() < self.flood_until {
                FLOOD_EVICT_AFTER
            } else {
                EVICT_AFTER
            };
            let timer = Box::pin(sleep_until(oldest.started_at + evict_after));
            ready!(self.eviction_timer.insert(timer).as_mut().poll(cx));

            self.flood_until = Instant::now() + FLOOD_PERIOD;
            oldest.task.abort();
            self.handshake_order.pop_front();
        }
        Poll::Ready(())
    }

    fn start_handshake(&mut self, socket: TcpStream, address: SocketAddr, tls: ServerTls) {
        let task = self
            .handshakes
            .spawn(handshake(socket, address, tls, self.connections()));
        self.handshake_order.push_back(PendingHandshake {
            started_at: Instant::now(),
            task,
        });
    }
}

impl Stream for Incoming {
    type Item = Result<IncomingConnection, Infallible>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_accept(cx).map(|connection| Some(Ok(connection)))
    }
}

impl fmt::Debug for Incoming {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Incoming")
            .field("listener", &self.listener)
            .field("has_tls", &self.tls.is_some())
            .finish_non_exhaustive()
    }
}

fn set_options(socket: &TcpStream) -> io::Result<()> {
    // Nagle's algorithm can add 40 ms to the handshake and to each streamed message.
    socket.set_nodelay(true)?;

    let keepalive = TcpKeepalive::new()
        .with_time(TCP_KEEPALIVE)
        .with_interval(TCP_KEEPALIVE);
    SockRef::from(socket).set_tcp_keepalive(&keepalive)
}

/// Completes the handshake with a caller, and checks that the instance allows its identity.
async fn handshake(
    socket: TcpStream,
    address: SocketAddr,
    tls: ServerTls,
    connections: Connections,
) -> io::Result<SecuredConnection> {
    // An identity filter rules out plaintext, since there would be no identity to check.
    let allow_plaintext = tls.allow.is_none() && tls.allow_plaintext.load(Ordering::Relaxed);
    let local_address = socket.local_addr().ok();
    let accepting = tls::accept(socket, tls.credentials, allow_plaintext);
    let accepted = timeout(HANDSHAKE_TIMEOUT, accepting).await??;

    let identity = accepted.identity;
    if let Some(allow) = &tls.allow
        && let Some(identity) = &identity
        && !allow(identity)
    {
        return Err(io::Error::other(format!("{identity} is not allowed")));
    }

    // Evict the connection only on an explicit message, not when `evict_tx` is dropped. During
    // shutdown, the server drops the listener that owns `evict_tx`, but still has in-flight
    // requests to finish.
    let (evict_tx, evict_rx) = oneshot::channel();
    let aborted = async move {
        tokio::select! {
            () = connections.abort.cancelled() => {}
            () = accepted.rejected => {}
            Ok(()) = evict_rx => {}
        }
    };

    let caller = Caller {
        address,
        local_address,
        identity,
    };
    let mut connection =
        IncomingConnection::new(accepted.stream, caller, &connections.open, aborted);
    if connection.caller().identity.is_none() {
        connection.allow_plaintext = Some(tls.allow_plaintext);
    }
    Ok(SecuredConnection {
        connection,
        evict_tx,
    })
}

#[cfg(all(test, feature = "_tls"))]
mod tests {
    use std::fs;
    use std::time::SystemTime;

    use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
    use tokio_stream::StreamExt;
    use trimtab_tls::connect::connect;
    use trimtab_tls::credentials::{CA_FILE, GRACE_MAX};
    use trimtab_tls::issue::Authority;
    use trimtab_tls::{Expected, Role};

    use super::*;

    /// Relies on Linux failing every accept after the listener is shut down.
    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn listener_backs_off_after_an_error() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        SockRef::from(&listener)
            .shutdown(std::net::Shutdown::Read)
            .unwrap();
        listener.accept().await.unwrap_err();
        let mut incoming = Incoming::new(listener, None);

        tokio::time::pause();
        let started = Instant::now();
        timeout(ACCEPT_BACKOFF * 3, incoming.next())
            .await
            .unwrap_err();
        assert!(incoming.backoff.unwrap().deadline() >= started + ACCEPT_BACKOFF * 3);
    }

    /// Linux only, because other systems cap the accept queue below the size of this flood.
    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn flood_of_silent_sockets_does_not_lock_out_a_caller() {
        use trimtab_tests::eventually::{WAIT_TIMEOUT, without_auto_advance};

        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("catalog");
        let (ca, hosts) = (Authority::new().unwrap(), ["localhost".to_owned()]);
        let (role, lifetime) = (Role::Reader(None), Duration::from_secs(3_600));
        let issued = ca.issue(&role, &hosts, SystemTime::now(), lifetime);
        issued.unwrap().write(&path).unwrap();
        let credentials = Credentials::load(&path, GRACE_MAX).unwrap();
        let tls = ServerTls {
            credentials: credentials.clone(),
            allow_plaintext: Arc::default(),
            allow: None,
        };

        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = socket.local_addr().unwrap();
        let mut incoming = Incoming::new(socket.listen(1_024).unwrap(), Some(tls));

        // The flood fills every handshake slot twice.
        let _stalled: Vec<_> = (0..2 * HANDSHAKES_MAX.min(*FILE_LIMIT / 8))
            .map(|_| std::net::TcpStream::connect_timeout(&address, WAIT_TIMEOUT).unwrap())
            .collect();

        // There's only time for one round of ordinary evictions. Small steps keep the clock from
        // running ahead of the sockets.
        tokio::time::pause();
        let (started, step) = (Instant::now(), Duration::from_millis(10));
        while started.elapsed() < EVICT_AFTER * 3 / 2 {
            timeout(step, incoming.next()).await.unwrap_err();
        }

        let connected = async {
            let stream = TcpStream::connect(address).await.unwrap();
            connect(stream, "localhost", &credentials, Expected::HostName)
                .await
                .unwrap()
        };
        let accepted = async {
            let mut connection = incoming.next().await.unwrap().unwrap();
            connection.write_all(b"x").await.unwrap();
            connection.flush().await.unwrap();
            connection
        };
        let both = async { tokio::join!(accepted, connected) };
        let (accepted, _caller) = without_auto_advance("the handshake", both).await;
        assert!(accepted.caller().identity.is_some());
    }

    #[tokio::test]
    async fn connection_is_aborted_when_the_callers_ca_is_removed() {
        let directory = tempfile::tempdir().unwrap();
        let (catalog, cart) = (
            directory.path().join("catalog"),
            directory.path().join("cart"),
        );
        let cas = [&catalog, &cart].map(|directory| {
            let (ca, hosts) = (Authority::new().unwrap(), ["localhost".to_owned()]);
            let (role, lifetime) = (Role::Reader(None), Duration::from_secs(3_600));
            let issued = ca.issue(&role, &hosts, SystemTime::now(), lifetime);
            issued.unwrap().write(directory).unwrap();
            fs::read_to_string(directory.join(CA_FILE)).unwrap()
        });
        for directory in [&catalog, &cart] {
            fs::write(directory.join(CA_FILE), cas.concat()).unwrap();
        }
        let load = |directory| Credentials::load(directory, GRACE_MAX).unwrap();
        let (catalog_credentials, cart) = (load(&catalog), load(&cart));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let accepted = async {
            let tls = ServerTls {
                credentials: catalog_credentials.clone(),
                allow_plaintext: Arc::default(),
                allow: None,
            };
            let mut incoming = Incoming::new(listener, Some(tls));
            let mut connection = incoming.next().await.unwrap().unwrap();
            connection.write_all(b"x").await.unwrap();
            connection.flush().await.unwrap();
            connection
        };
        let connected = async {
            let stream = TcpStream::connect(address).await.unwrap();
            connect(stream, "localhost", &cart, Expected::HostName)
                .await
                .unwrap()
        };
        let (mut instance, mut caller) = tokio::join!(accepted, connected);
        let sent = async |caller: &mut (dyn AsyncWrite + Unpin + Send)| {
            caller.write_all(b"y").await.unwrap();
            caller.flush().await.unwrap();
        };
        sent(&mut caller).await;
        assert_eq!(instance.read_u8().await.unwrap(), b'y');

        fs::write(catalog.join(CA_FILE), &cas[0]).unwrap();
        while catalog_credentials.current().ca_count() == 2 {
            sleep(Duration::from_millis(20)).await;
        }
        tokio::time::pause();
        let read = timeout(Duration::from_secs(61), instance.read_u8()).await;
        let rejected = read.unwrap().unwrap_err();
        assert_eq!(rejected.kind(), io::ErrorKind::ConnectionAborted);
    }
}
