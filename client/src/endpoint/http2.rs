//! Opens HTTP/2 connections.

use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hyper::client::conn::http2::{Builder, Connection, SendRequest};
use hyper::rt::Executor;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tokio_util::io::InspectReader;
use tonic::body::Body;

use crate::endpoint::error::CloseReason;
use crate::endpoint::yielding_stream::YieldingStream;
use crate::tls::ClientStream;

/// The largest flow control window (RFC 9113, section 6.9.1).
const WINDOW_BYTES_MAX: u32 = (1 << 31) - 1;

/// Connection settings that only apply to HTTP/2.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct Http2Settings {
    /// The ping interval, if pings are enabled.
    pub(crate) keepalive: Option<Duration>,
    /// In bytes, or `None` for hyper's default.
    pub(crate) stream_window: Option<u32>,
    /// In bytes, or `None` for hyper's default.
    pub(crate) connection_window: Option<u32>,
    /// Overrides both window sizes.
    pub(crate) adaptive_window: bool,
}

/// The transport handed to hyper, which invokes a callback on every read.
type Io = TokioIo<InspectReader<YieldingStream<ClientStream>, Box<dyn FnMut(&[u8]) + Send>>>;

/// An HTTP/2 connection that has completed its handshake.
pub(crate) struct Http2Connection {
    pub(crate) sender: SendRequest<Body>,
    /// hyper's connection future, which must be polled to dispatch requests. It completes when the
    /// connection stops accepting new requests.
    pub(crate) connection: Connection<Io, Body, ConnectionExecutor>,
    pub(crate) executor: ConnectionExecutor,
}

/// A per-connection executor for hyper, which makes it possible to abort the connection.
#[derive(Debug, Clone, Default)]
pub(crate) struct ConnectionExecutor {
    /// The first task that hyper spawns, which performs the connection's I/O.
    io_task: Arc<OnceLock<AbortHandle>>,
}

/// Performs the HTTP/2 handshake and waits for the server's first bytes.
///
/// The kernel accepts connections even for a hung process, so only the server's SETTINGS frame
/// proves that it's alive. `received_data` is set on every read from the connection.
pub(crate) async fn open(
    stream: ClientStream,
    settings: Http2Settings,
    received_data: &Arc<AtomicBool>,
) -> Result<Http2Connection, CloseReason> {
    let (first_read_tx, first_read_rx) = oneshot::channel();
    let mut first_read_tx = Some(first_read_tx);
    let received_data = Arc::clone(received_data);
    let on_read = move |bytes: &[u8]| {
        if !bytes.is_empty() {
            received_data.store(true, Ordering::Relaxed);
            // Sending only fails if the connection attempt was canceled.
            if let Some(tx) = first_read_tx.take() {
                let _ = tx.send(());
            }
        }
    };
    let stream = YieldingStream::new(stream);
    let stream: Io = TokioIo::new(InspectReader::new(stream, Box::new(on_read)));

    let executor = ConnectionExecutor::default();
    let mut builder = Builder::new(executor.clone());
    // hyper only sends pings while requests are in flight.
    builder
        .timer(TokioTimer::new())
        .keep_alive_interval(settings.keepalive);

    // h2 panics on an oversized window, and an empty one would stall every response.
    let clamp = |window: Option<u32>| window.map(|bytes| bytes.clamp(1, WINDOW_BYTES_MAX));
    builder
        .initial_stream_window_size(clamp(settings.stream_window))
        .initial_connection_window_size(clamp(settings.connection_window))
        .adaptive_window(settings.adaptive_window);

    let (sender, mut connection) = builder.handshake(stream).await?;

    tokio::select! {
        // A server that rejects plaintext sends SETTINGS before it closes the connection, so both
        // branches can be ready. Check for the closed connection first.
        biased;
        result = &mut connection => Err(CloseReason::from_result(result)),
        Ok(()) = first_read_rx => Ok(Http2Connection { sender, connection, executor }),
    }
}

// === impl ConnectionExecutor ===

impl ConnectionExecutor {
    /// Closes the connection immediately, failing its in-flight requests.
    pub(crate) fn abort(&self) {
        if let Some(io_task) = self.io_task.get() {
            io_task.abort();
        }
    }
}

impl<F> Executor<F> for ConnectionExecutor
where
    F: Future<Output = ()> + Send + 'static,
{
    fn execute(&self, task: F) {
        // hyper uses the same large future type for a single request as for a whole connection. Box
        // the future so that `spawn` doesn't copy it several times.
        let task = tokio::spawn(Box::pin(task));
        self.io_task.get_or_init(|| task.abort_handle());
    }
}
