//! gRPC channels that count bytes received.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_util::either::Either;
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;
use trimtab_tls::connect::{ClientStream, connect as connect_tls};
use trimtab_tls::{Credentials, Expected, RoleMapping};

use crate::error::{Error, Result};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval at which the client crate pings an idle connection.
const PING_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum concurrent connection attempts, kept below the listener's accept backlog.
const CONNECTING_MAX: usize = 64;
/// Response size limit, larger than anything the workloads produce.
pub(crate) const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// Options for new connections.
#[derive(Clone, Debug, Default)]
pub(crate) struct ConnectionOptions {
    /// Server addresses, assigned to connections round-robin.
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) connections: usize,
    /// Total bytes received across these connections, excluding TLS, TCP and IP overhead.
    pub(crate) received: Arc<AtomicU64>,
    /// Whether to send HTTP/2 pings on idle connections, like the client crate.
    pub(crate) pings: bool,
    /// Client credentials, or `None` for plaintext.
    pub(crate) tls: Option<Credentials>,
}

/// A pool of open connections, selected by index.
#[derive(Debug)]
pub(crate) struct Channels(Vec<Channel>);

impl Channels {
    pub(crate) async fn open(options: &ConnectionOptions) -> Result<Self> {
        let addresses = options.addresses.iter().cycle().take(options.connections);
        let opening: Vec<_> = addresses
            .map(|&address| connect(address, options))
            .collect();
        let channels = stream::iter(opening).buffered(CONNECTING_MAX);
        Ok(Self(channels.try_collect().await?))
    }

    /// Returns the connection at index `number`, wrapping around.
    pub(crate) fn get(&self, number: usize) -> Channel {
        self.0[number % self.0.len()].clone()
    }
}

async fn connect(address: SocketAddr, options: &ConnectionOptions) -> Result<Channel> {
    let received = options.received.clone();
    let tls = options.tls.clone();
    let mut endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(Error::other("parse an address"))?
        .connect_timeout(CONNECT_TIMEOUT);
    if options.pings {
        endpoint = endpoint.http2_keep_alive_interval(PING_INTERVAL);
    }

    let connector = service_fn(move |_| {
        let received = received.clone();
        let tls = tls.clone();
        async move {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            let stream = match tls {
                None => Either::Right(stream),
                Some(tls) => {
                    let roles = RoleMapping::new(tls.current().identity(), &[]);
                    let roles = roles.unwrap_or_default();
                    let expected = Expected::Replica { roles, id: None };
                    let host = address.ip().to_string();
                    let stream = connect_tls(stream, &host, &tls, expected).await;
                    Either::Left(stream.map_err(io::Error::other)?)
                }
            };
            io::Result::Ok(TokioIo::new(CountingStream { stream, received }))
        }
    });
    endpoint
        .connect_with_connector(connector)
        .await
        .map_err(Error::other(&format!("connect to {address}")))
}

/// A connection that counts bytes received after TLS decryption.
#[derive(Debug)]
struct CountingStream {
    stream: ClientStream,
    received: Arc<AtomicU64>,
}

impl AsyncRead for CountingStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let poll = Pin::new(&mut self.stream).poll_read(cx, buf);
        let bytes_read = buf.filled().len() - before;
        self.received.fetch_add(bytes_read as u64, Relaxed);
        poll
    }
}

impl AsyncWrite for CountingStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
