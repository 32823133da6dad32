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

type Io = TokioIo<InspectReader<YieldingStream<ClientStream>, Box<dyn FnMut(&[u8]) + Send>>>;

/// An open connection.
pub(crate) struct Http2 {
    pub(crate) sender: SendRequest<Body>,
    /// Must be polled to dispatch requests. Completes when the connection stops accepting them.
    pub(crate) requests: Connection<Io, Body, Spawner>,
    pub(crate) spawner: Spawner,
}

/// A per-connection executor for hyper, which makes it possible to abort the connection.
#[derive(Debug, Clone, Default)]
pub(crate) struct Spawner {
    /// The first task that hyper spawns, which performs the connection's I/O.
    transport: Arc<OnceLock<AbortHandle>>,
}

/// Performs the HTTP/2 handshake and waits for the server's first bytes.
///
/// The kernel accepts connections even for a hung process, so only the server's SETTINGS frame
/// proves that it's alive. `received_data` is set on every read from the connection.
pub(crate) async fn open(
    stream: ClientStream,
    keepalive: Option<Duration>,
    received_data: &Arc<AtomicBool>,
) -> Result<Http2, CloseReason> {
    let (first_read_tx, first_read_rx) = oneshot::channel();
    let mut first_read_tx = Some(first_read_tx);
    let received_data = Arc::clone(received_data);
    let on_read = move |bytes: &[u8]| {
        if !bytes.is_empty() {
            received_data.store(true, Ordering::Relaxed);
            // Sending only fails if the connection attempt was canceled.
            first_read_tx
                .take()
                .map(|first_read_tx| first_read_tx.send(()));
        }
    };
    let stream = YieldingStream::new(stream);
    let stream: Io = TokioIo::new(InspectReader::new(stream, Box::new(on_read)));

    let spawner = Spawner::default();
    let mut builder = Builder::new(spawner.clone());
    // hyper only sends pings while requests are in flight.
    builder
        .timer(TokioTimer::new())
        .keep_alive_interval(keepalive);
    let (sender, mut requests) = builder.handshake(stream).await?;

    tokio::select! {
        // Check for a closed connection first, because a server that rejects plaintext also sends
        // SETTINGS.
        biased;
        ended = &mut requests => Err(CloseReason::from_result(ended)),
        Ok(()) = first_read_rx => Ok(Http2 { sender, requests, spawner }),
    }
}

// === impl Spawner ===

impl Spawner {
    /// Closes the connection immediately, failing its in-flight requests.
    pub(crate) fn abort(&self) {
        if let Some(transport) = self.transport.get() {
            transport.abort();
        }
    }
}

impl<F> Executor<F> for Spawner
where
    F: Future<Output = ()> + Send + 'static,
{
    fn execute(&self, task: F) {
        // Box the future because `spawn` moves it several times, and hyper sizes it for a whole
        // connection even when it only handles one request.
        let task = tokio::spawn(Box::pin(task));
        self.transport.get_or_init(|| task.abort_handle());
    }
}
