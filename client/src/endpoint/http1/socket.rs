//! An HTTP/1.1 socket that can still receive a response after the server stops reading.
//!
//! A server may refuse an upload by responding early and closing the connection (RFC 9112, section
//! 9.5). hyper gives up at the first failed write, even if the response has already arrived, so a
//! refusal would look like a crash. This socket discards the rest of the request instead. hyper
//! then reads either the response or, if the server really crashed, the end of the stream.

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::DropGuard;

use crate::endpoint::open_connections::ConnectionGuard;
use crate::tls::ClientStream;

pub(super) struct Socket {
    pub(super) stream: ClientStream,
    pub(super) state: Arc<SocketState>,
    /// An upgraded socket outlives its connection task, so the socket itself owns the guards.
    pub(super) _guards: (DropGuard, ConnectionGuard),
}

#[derive(Default)]
pub(super) struct SocketState {
    /// Whether the application has taken over the socket, and so needs to see write errors.
    pub(super) is_upgraded: AtomicBool,
    /// Whether a write was discarded, in which case the connection can't be reused.
    pub(super) is_write_closed: AtomicBool,
}

impl SocketState {
    /// Replaces the error with `success` if the write failed because the server has closed.
    fn discard_if_closed<T>(&self, written: io::Result<T>, success: T) -> io::Result<T> {
        let is_closed = written.as_ref().is_err_and(|error| {
            matches!(
                error.kind(),
                ErrorKind::BrokenPipe | ErrorKind::ConnectionReset
            )
        });
        if !is_closed || self.is_upgraded.load(Ordering::Acquire) {
            return written;
        }

        self.is_write_closed.store(true, Ordering::Release);
        Ok(success)
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(cx, bytes);
        polled.map(|written| self.state.discard_if_closed(written, bytes.len()))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        let polled = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        polled.map(|written| self.state.discard_if_closed(written, length))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_flush(cx);
        polled.map(|flushed| self.state.discard_if_closed(flushed, ()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
