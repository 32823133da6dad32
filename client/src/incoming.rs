//! Accepts calls for the server of an instance, with TLS if the process has a certificate.
//!
//! [`Client::incoming`](crate::Client::incoming) wraps the listener of a tonic server. With TLS,
//! callers must prove an identity. The instance can read it, to decide which callers may do what:
//!
//! ```
//! use tonic::{Request, Status};
//! use trimtab_client::incoming::Caller;
//!
//! fn only_cart<T>(request: &Request<T>) -> Result<(), Status> {
//!     let caller = request.extensions().get::<Caller>();
//!     match caller.and_then(Caller::identity) {
//!         Some("spiffe://trimtab/service/cart") => Ok(()),
//!         _ => Err(Status::permission_denied("only cart may do this")),
//!     }
//! }
//! ```

use std::collections::{HashSet, VecDeque};
use std::fmt;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::{Fuse, FusedFuture, FutureExt};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::{oneshot, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Sleep, sleep, timeout};
use tokio_stream::Stream;
use tokio_util::either::Either;
use tonic::transport::server::{Connected, TcpIncoming};
use trimtab_tls::accept::{AcceptOptions, ServerStream, accept, client_chain};
use trimtab_tls::certificate::CertificateChain;
use trimtab_tls::{Credentials, Identity};

use self::open_connections::OpenConnections;
use crate::open_files::{FILES, is_exhausted};

mod open_connections;

/// The time limit of a handshake, as in gRPC clients. A JVM that has just started needs seconds.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(20);

/// The maximum number of unfinished handshakes. They also use at most an eighth of the open files.
/// Beyond it, the oldest handshake ends: it needs no certificate to begin.
const HANDSHAKES_MAX: usize = 256;

/// The pause after an error of the listener. There may be no file descriptors.
const ERROR_PAUSE: Duration = Duration::from_millis(50);

/// How often the certificate of an open connection is checked again.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Accepts connections for `Server::serve_with_incoming`. Created by
/// [`Client::incoming`](crate::Client::incoming).
pub struct Incoming<I = TcpIncoming> {
    incoming: I,
    /// `None`: connections have no TLS.
    credentials: Option<Credentials>,
    /// Whether callers without TLS are accepted, although there is a certificate.
    allow_plain_text: Arc<AtomicBool>,
    handshakes: JoinSet<io::Result<Accepted>>,
    open: OpenConnections,
    /// `None`: all callers with a valid certificate are allowed.
    allow: Option<Box<AllowCaller>>,
    /// The tasks of `handshakes`, the oldest first. Some may have finished.
    begun: VecDeque<AbortHandle>,
    /// The end of [`ERROR_PAUSE`].
    pause: Option<Pin<Box<Sleep>>>,
}

/// A connection from a caller.
pub struct IncomingConnection {
    stream: ServerStream,
    caller: Caller,
    /// `None`: the connection has no TLS.
    end: Option<ConnectionEnd>,
    /// Whether callers without TLS are accepted. `None`: this process has no certificate.
    allow_plain_text: Option<Arc<AtomicBool>>,
}

type AllowCaller = dyn Fn(&str) -> bool + Send + Sync;

/// Returns when a connection with TLS must end.
type ConnectionEnd = Fuse<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>;

/// A connection after its handshake. The sender ends a connection with TLS.
type Accepted = (IncomingConnection, oneshot::Sender<()>);

/// The caller at the other end of a connection. Each request has it in its extensions.
///
/// `Request::remote_addr` of tonic returns `None` for these connections. Use [`Caller::address`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    address: SocketAddr,
    identity: Option<Identity>,
}

// === impl Incoming ===

impl<I> Incoming<I> {
    pub(crate) fn new(
        incoming: I,
        credentials: Option<Credentials>,
        allow_plain_text: Arc<AtomicBool>,
    ) -> Self {
        Self {
            incoming,
            credentials,
            allow_plain_text,
            handshakes: JoinSet::new(),
            open: OpenConnections::new(*FILES - *FILES / 4),
            allow: None,
            begun: VecDeque::new(),
            pause: None,
        }
    }

    /// Accepts only callers whose identity passes `allow`, such as `spiffe://trimtab/service/cart`.
    /// Other connections are closed after the handshake, before the server reads a request. It does
    /// not apply to connections without TLS.
    #[must_use]
    pub fn allow(mut self, allow: impl Fn(&str) -> bool + Send + Sync + 'static) -> Self {
        self.allow = Some(Box::new(allow));
        self
    }

    fn admit(&mut self, identity: &Identity, close: oneshot::Sender<()>) -> bool {
        let is_allowed = self
            .allow
            .as_ref()
            .is_none_or(|allow| allow(identity.as_str()));
        is_allowed && self.open.admit(identity, close)
    }

    fn accept(&mut self, stream: TcpStream) {
        let credentials = self.credentials.clone();
        let allow_plain_text = Arc::clone(&self.allow_plain_text);
        let options = AcceptOptions {
            protocol: "h2",
            allow_anonymous: false,
            allow_plain_text: self.allow_plain_text.load(Ordering::Relaxed),
        };
        let handshakes_max = HANDSHAKES_MAX.min(*FILES / 8);
        if self.begun.len() >= handshakes_max {
            self.begun.retain(|handshake| !handshake.is_finished());
        }
        if self.begun.len() >= handshakes_max
            && let Some(oldest) = self.begun.pop_front()
        {
            oldest.abort();
        }
        let handshake = self.handshakes.spawn(async move {
            // Otherwise each handshake takes 40 ms longer.
            stream.set_nodelay(true)?;
            let address = stream.peer_addr()?;
            let (close, closed) = oneshot::channel();
            let Some(credentials) = credentials else {
                let connection = IncomingConnection {
                    stream: Either::Right(stream),
                    caller: Caller {
                        address,
                        identity: None,
                    },
                    end: None,
                    allow_plain_text: None,
                };
                return Ok((connection, close));
            };
            let revoked = credentials.revoked();
            let accepted = accept(stream, &credentials, options);
            let (stream, certificate) = timeout(HANDSHAKE_TIMEOUT, accepted).await??;
            let identity = certificate.map(|certificate| certificate.identity);
            let end = client_chain(&stream).map(|chain| {
                let end: Pin<Box<dyn Future<Output = ()> + Send + Sync>> =
                    Box::pin(until_refused(chain, credentials, revoked, closed));
                end.fuse()
            });
            let connection = IncomingConnection {
                stream,
                caller: Caller { address, identity },
                end,
                allow_plain_text: Some(allow_plain_text),
            };
            Ok((connection, close))
        });
        self.begun.push_back(handshake);
    }
}

impl<I> Stream for Incoming<I>
where
    I: Stream<Item = io::Result<TcpStream>> + Unpin,
{
    type Item = io::Result<IncomingConnection>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(pause) = &mut self.pause
                && pause.as_mut().poll(cx).is_pending()
            {
                break;
            }
            self.pause = None;
            match Pin::new(&mut self.incoming).poll_next(cx) {
                Poll::Pending => break,
                Poll::Ready(Some(Ok(stream))) => self.accept(stream),
                Poll::Ready(Some(Err(error))) => {
                    if is_exhausted(&error) {
                        self.open.free_files(*FILES / 8);
                    }
                    self.pause = Some(Box::pin(sleep(ERROR_PAUSE)));
                    return Poll::Ready(Some(Err(error)));
                }
                Poll::Ready(None) => return Poll::Ready(None),
            }
        }
        loop {
            match ready!(self.handshakes.poll_join_next(cx)) {
                Some(Ok(Ok((connection, close)))) => match &connection.caller.identity {
                    Some(identity) if !self.admit(identity, close) => {
                        tracing::debug!(%identity, "connection refused: this identity is not allowed, or has too many");
                    }
                    _ => return Poll::Ready(Some(Ok(connection))),
                },
                Some(Ok(Err(error))) => tracing::debug!(%error, "connection refused"),
                Some(Err(error)) => tracing::debug!(%error, "handshake stopped"),
                // The next connection wakes this task.
                None => return Poll::Pending,
            }
        }
    }
}

impl<I> fmt::Debug for Incoming<I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Incoming")
            .field("has_tls", &self.credentials.is_some())
            .finish_non_exhaustive()
    }
}

// === impl Caller ===

impl Caller {
    /// The address of the caller.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The identity that the caller has proven, such as `spiffe://trimtab/service/cart`. `None`:
    /// the connection has no TLS.
    pub fn identity(&self) -> Option<&str> {
        self.identity.as_ref().map(Identity::as_str)
    }
}

// === impl IncomingConnection ===

/// Returns when the caller could not connect again, or when `closed` returns. A certificate can be
/// revoked, expire, or lose its CA while the connection is open.
async fn until_refused(
    chain: CertificateChain,
    credentials: Credentials,
    mut revoked: watch::Receiver<HashSet<Identity>>,
    mut closed: oneshot::Receiver<()>,
) {
    let mut has_listener = true;
    loop {
        tokio::select! {
            result = &mut closed, if has_listener => match result {
                Ok(()) => return,
                // A server that shuts down drops its listener first, and still answers calls.
                Err(_) => has_listener = false,
            },
            Ok(()) = revoked.changed() => {}
            () = sleep(CHECK_INTERVAL) => {}
        }
        if !credentials.current().accepts(&chain) {
            return;
        }
    }
}

impl IncomingConnection {
    /// Fails if the caller is not accepted any more. Wakes the task at that time, also if the
    /// connection is idle.
    fn check(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let is_accepted = match (&mut self.end, &self.allow_plain_text) {
            (Some(end), _) => !end.is_terminated() && end.poll_unpin(cx).is_pending(),
            (None, Some(allow_plain_text)) => allow_plain_text.load(Ordering::Relaxed),
            (None, None) => true,
        };
        let reason = "the caller is not accepted any more";
        if is_accepted {
            Ok(())
        } else {
            Err(io::Error::new(io::ErrorKind::PermissionDenied, reason))
        }
    }
}

impl Connected for IncomingConnection {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.caller.clone()
    }
}

impl AsyncRead for IncomingConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check(cx)?;
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for IncomingConnection {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        // The server may not read while the caller reads nothing.
        if written.is_pending() {
            self.check(cx)?;
        }
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        if flushed.is_pending() {
            self.check(cx)?;
        }
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl fmt::Debug for IncomingConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("IncomingConnection")
            .field(&self.caller)
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use std::iter;

    use std::fs;
    use std::time::SystemTime;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio::time::Instant;
    use tokio_stream::StreamExt;
    use trimtab_tls::connect::connect;
    use trimtab_tls::credentials::{CA_FILE, GRACE_MAX};
    use trimtab_tls::issue::Authority;
    use trimtab_tls::{Expected, Role};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn listener_rests_after_an_error() {
        let errors = iter::repeat_with(|| Err(io::Error::other("too many open files")));
        let mut incoming = Incoming::new(tokio_stream::iter(errors), None, Arc::default());
        let started = Instant::now();
        for _ in 0..3 {
            let accepted = incoming.next().await.expect("it does not end");
            accepted.expect_err("no connection");
        }
        assert!(started.elapsed() >= 2 * ERROR_PAUSE);
    }

    #[tokio::test]
    async fn open_connection_ends_when_the_ca_of_the_caller_is_removed() {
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
            let stream = tokio_stream::once(Ok(listener.accept().await.unwrap().0));
            let stream = stream.chain(tokio_stream::pending());
            let credentials = Some(catalog_credentials.clone());
            let mut incoming = Incoming::new(stream, credentials, Arc::default());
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
        while catalog_credentials.current().cas() == 2 {
            sleep(Duration::from_millis(20)).await;
        }
        sent(&mut caller).await;
        tokio::time::pause();
        tokio::time::advance(CHECK_INTERVAL).await;
        let refused = instance.read_u8().await.unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::PermissionDenied);
    }
}
