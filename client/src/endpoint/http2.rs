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
    /// Must be polled to send requests. It ends when the connection takes no more requests.
    pub(crate) requests: Connection<Io, Body, Spawner>,
    pub(crate) spawner: Spawner,
}

/// Spawns the tasks of one connection.
#[derive(Debug, Clone, Default)]
pub(crate) struct Spawner {
    /// The first task that hyper starts. It reads from the connection and writes to it.
    transport: Arc<OnceLock<AbortHandle>>,
}

/// Opens a connection. Sets `received_data` to true at each read from the server.
///
/// Returns when the server has sent data. The kernel accepts connections for a process that hangs,
/// but an HTTP/2 server sends its SETTINGS at once.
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
            // Fails if the attempt to connect was cancelled.
            first_read_tx
                .take()
                .map(|first_read_tx| first_read_tx.send(()));
        }
    };
    let stream = YieldingStream::new(stream);
    let stream: Io = TokioIo::new(InspectReader::new(stream, Box::new(on_read)));

    let spawner = Spawner::default();
    let mut builder = Builder::new(spawner.clone());
    // Without calls in flight, hyper sends no pings.
    builder
        .timer(TokioTimer::new())
        .keep_alive_interval(keepalive);
    let (sender, mut requests) = builder.handshake(stream).await?;

    tokio::select! {
        // A server that needs TLS sends SETTINGS too.
        biased;
        ended = &mut requests => Err(CloseReason::from_result(ended)),
        Ok(()) = first_read_rx => Ok(Http2 { sender, requests, spawner }),
    }
}

// === impl Spawner ===

impl Spawner {
    /// Ends the connection at once, and the calls on it.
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
        // hyper's type has room for a whole connection, also when the task is only for one request.
        // `spawn` moves it several times.
        let task = tokio::spawn(Box::pin(task));
        self.transport.get_or_init(|| task.abort_handle());
    }
}
