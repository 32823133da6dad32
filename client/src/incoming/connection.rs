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
use tonic::transport::server::Connected;

use crate::tls::{self, ServerStream};

/// A connection from a caller.
pub struct IncomingConnection {
    stream: ServerStream,
    caller: Caller,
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
/// With tonic, read the `Caller` from the request's extensions. `Request::remote_addr` returns
/// `None`.
///
/// With axum, serve
/// `app.into_make_service_with_connect_info::<Caller>()`, and extract a `ConnectInfo<Caller>`. axum
/// only supports one connect info type, so handlers that extract `ConnectInfo<SocketAddr>` would
/// then return 500. If you have such handlers, keep `SocketAddr` as the type and serve
/// `incoming.tap_io(|_| {})`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    pub(super) address: SocketAddr,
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
            caller,
            allow_plaintext: None,
            state,
            _monitor: AbortOnDropHandle::new(monitor),
        }
    }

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
        self.check_not_aborted(&self.state.reader, cx)?;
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

impl fmt::Debug for IncomingConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("IncomingConnection")
            .field(&self.caller)
            .finish()
    }
}
