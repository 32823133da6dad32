//! Fault injection for the fake registry's connections.

use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_stream::Stream;
use tokio_stream::wrappers::WatchStream;
use tonic::transport::server::Connected;

/// How the registry's connections currently behave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Data flows normally.
    Open,
    /// Connections stay open, but reads and writes stall.
    Unresponsive,
    /// Reads and writes fail with `ConnectionReset`.
    Reset,
}

/// An accepted TCP stream that follows the current [`Mode`].
#[derive(Debug)]
pub(crate) struct Connection {
    stream: TcpStream,
    mode: Mode,
    modes: WatchStream<Mode>,
}

impl Connection {
    pub(crate) fn new(stream: TcpStream, modes: watch::Receiver<Mode>) -> Self {
        Self {
            stream,
            mode: Mode::Open,
            modes: WatchStream::new(modes),
        }
    }

    /// Polls until the mode allows I/O, or fails if the connection has been reset.
    fn poll_mode(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Poll::Ready(mode) = Pin::new(&mut self.modes).poll_next(cx) {
            // `None` means that the registry was dropped.
            self.mode = mode.unwrap_or(Mode::Reset);
            if self.mode == Mode::Reset {
                break;
            }
        }
        match self.mode {
            Mode::Open => Poll::Ready(Ok(())),
            Mode::Unresponsive => Poll::Pending,
            Mode::Reset => Poll::Ready(Err(ErrorKind::ConnectionReset.into())),
        }
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.poll_mode(cx)? {
            Poll::Ready(()) => Pin::new(&mut self.stream).poll_read(cx, buffer),
            Poll::Pending => Poll::Pending,
        }
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.poll_mode(cx)? {
            Poll::Ready(()) => Pin::new(&mut self.stream).poll_write(cx, bytes),
            Poll::Pending => Poll::Pending,
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.poll_mode(cx)? {
            Poll::Ready(()) => Pin::new(&mut self.stream).poll_flush(cx),
            Poll::Pending => Poll::Pending,
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl Connected for Connection {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}
