//! An accepted connection that the instance can abort at any time.

use std::fmt;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use futures_util::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use tonic::transport::server::{Connected, TcpConnectInfo};
use tonic::{Request, Status};

use crate::tls::{self, ServerStream};

/// A connection from a caller. tonic adds its connect info, `I`, to each request's extensions.
pub struct IncomingConnection<I = TcpConnectInfo> {
    stream: ServerStream,
    caller: Caller,
    connect_info: I,
    /// For a plaintext connection to a TLS instance, tracks whether plaintext is still allowed.
    pub(super) allow_plaintext: Option<Arc<AtomicBool>>,
    state: Arc<AbortState>,
    _monitor: AbortOnDropHandle<()>,
}

/// Signals an abort to the tasks that use a connection. Reads and writes have separate wakers,
/// because a WebSocket is often read and written by different tasks.
#[derive(Default)]
struct AbortState {
    is_aborted: AtomicBool,
    reader: AtomicWaker,
    writer: AtomicWaker,
}

/// The caller at the other end of a connection.
///
/// With tonic, serve [`incoming.with_callers()`](super::Incoming::with_callers), and read the
/// `Caller` from the request's extensions.
///
/// With axum, serve
/// `app.into_make_service_with_connect_info::<Caller>()`, and extract a `ConnectInfo<Caller>`. axum
/// only supports one connect info type, so handlers that extract `ConnectInfo<SocketAddr>` would
/// then return 500. If you have such handlers, keep `SocketAddr` as the type and serve
/// `incoming.tap_io(|_| {})`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    pub(super) address: SocketAddr,
    pub(super) local_address: Option<SocketAddr>,
    pub(super) identity: Option<Arc<str>>,
}

// === impl Caller ===

impl Caller {
    /// Returns the caller's socket address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the caller's authenticated identity, such as `spiffe://trimtab/service/cart`, or
    /// `None` on a plaintext connection.
    pub fn identity(&self) -> Option<&str> {
        self.identity.as_deref()
    }

    fn tcp_connect_info(&self) -> TcpConnectInfo {
        TcpConnectInfo {
            local_addr: self.local_address,
            remote_addr: Some(self.address),
        }
    }
}

/// A tonic interceptor that keeps `Request::remote_addr` and `Request::local_addr` working on a
/// server that uses [`Incoming::with_callers`](super::Incoming::with_callers).
///
/// ```
/// use tonic::service::InterceptorLayer;
/// use tonic::transport::Server;
/// use trimtab_client::incoming::restore_addresses;
///
/// let server = Server::builder().layer(InterceptorLayer::new(restore_addresses));
/// ```
///
/// # Errors
///
/// Never fails.
pub fn restore_addresses(mut request: Request<()>) -> Result<Request<()>, Status> {
    let caller = request.extensions().get::<Caller>();
    if let Some(addresses) = caller.map(Caller::tcp_connect_info) {
        request.extensions_mut().insert(addresses);
    }
    Ok(request)
}

// === impl IncomingConnection ===

impl IncomingConnection {
    /// Wraps a stream so that reads and writes fail once `aborted` resolves.
    ///
    /// `open` tracks the connection until it's aborted or dropped.
    pub(super) fn new(
        stream: ServerStream,
        caller: Caller,
        open: &TaskTracker,
        aborted: impl Future<Output = ()> + Send + 'static,
    ) -> Self {
        let state = Arc::new(AbortState::default());
        let monitored = Arc::clone(&state);
        let monitor = open.spawn(async move {
            aborted.await;
            monitored.is_aborted.store(true, Ordering::Release);
            monitored.reader.wake();
            monitored.writer.wake();
        });

        Self {
            stream,
            connect_info: caller.tcp_connect_info(),
            caller,
            allow_plaintext: None,
            state,
            _monitor: AbortOnDropHandle::new(monitor),
        }
    }

    /// Makes the caller this connection's connect info.
    pub(super) fn with_caller(self) -> IncomingConnection<Caller> {
        IncomingConnection {
            stream: self.stream,
            connect_info: self.caller.clone(),
            caller: self.caller,
            allow_plaintext: self.allow_plaintext,
            state: self.state,
            _monitor: self._monitor,
        }
    }
}

impl<I> IncomingConnection<I> {
    /// Returns the caller at the other end of the connection.
    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Returns the underlying socket, for example to set additional options.
    pub fn socket(&self) -> &TcpStream {
        tls::socket(&self.stream)
    }

    /// Fails if the connection has been aborted, and registers the task to be woken on a later
    /// abort.
    fn check_not_aborted(&self, waker: &AtomicWaker, cx: &Context<'_>) -> io::Result<()> {
        waker.register(cx.waker());

        let needs_tls = self
            .allow_plaintext
            .as_ref()
            .is_some_and(|allowed| !allowed.load(Ordering::Relaxed));
        if needs_tls || self.state.is_aborted.load(Ordering::Acquire) {
            let reason = "the instance is shutting down or no longer accepts this caller";
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, reason));
        }
        Ok(())
    }
}

impl<I: Clone + Send + Sync + 'static> Connected for IncomingConnection<I> {
    type ConnectInfo = I;

    fn connect_info(&self) -> I {
        self.connect_info.clone()
    }
}

impl<I: Unpin> AsyncRead for IncomingConnection<I> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_not_aborted(&self.state.reader, cx)?;
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<I: Unpin> AsyncWrite for IncomingConnection<I> {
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
        self.check_not_aborted(&self.state.writer, cx)?;
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_not_aborted(&self.state.writer, cx)?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl<I> fmt::Debug for IncomingConnection<I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("IncomingConnection")
            .field(&self.caller)
            .finish()
    }
}
