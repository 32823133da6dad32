//! A socket wrapper that limits how much a client can send during the TLS handshake.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// Maximum handshake size, which leaves 16 KiB for the certificate chain.
///
/// Without a limit, an unauthenticated client could make rustls buffer several 64 KiB messages.
const HANDSHAKE_BYTES_MAX: usize = 40 << 10;

/// The TCP socket underlying an accepted TLS connection.
#[derive(Debug)]
pub struct LimitedSocket {
    socket: TcpStream,
    /// The remaining read budget in bytes, or `None` once the handshake is complete.
    remaining: Option<usize>,
}

impl LimitedSocket {
    pub(crate) fn new(socket: TcpStream) -> Self {
        let remaining = Some(HANDSHAKE_BYTES_MAX);
        Self { socket, remaining }
    }

    pub(crate) fn end_handshake(&mut self) {
        self.remaining = None;
    }

    /// Returns a reference to the underlying socket.
    pub fn get_ref(&self) -> &TcpStream {
        &self.socket
    }

    /// Returns a mutable reference to the underlying socket.
    pub fn get_mut(&mut self) -> &mut TcpStream {
        &mut self.socket
    }
}

impl AsyncRead for LimitedSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.remaining == Some(0) {
            let message = format!(
                "the client sent more than {HANDSHAKE_BYTES_MAX} bytes during the TLS handshake"
            );
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, message)));
        }

        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(context, buffer))?;
        if let Some(remaining) = &mut self.remaining {
            *remaining = remaining.saturating_sub(buffer.filled().len() - before);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for LimitedSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}
