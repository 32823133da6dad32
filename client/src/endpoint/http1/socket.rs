//! An HTTP/1.1 socket that can still receive a response after the server stops reading.
//!
//! A server may refuse an upload by responding early and closing the connection (RFC 9112, section
//! 9.5). hyper gives up at the first failed write, even if the response has already arrived, so a
//! refusal would look like a crash. This socket holds the write error back, and meanwhile hyper
//! reads either the response or, if the server really crashed, the end of the stream.

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::sync::DropGuard;

use crate::endpoint::open_connections::ConnectionGuard;
use crate::tls::ClientStream;

/// How long a write error is held back. Any response is already in the receive buffer by then.
const WRITE_ERROR_DELAY: Duration = Duration::from_secs(1);

pub(super) struct Socket {
    stream: ClientStream,
    /// Set once a write has failed because the server closed the connection.
    write_error: Option<ErrorKind>,
    write_error_delay: Pin<Box<Sleep>>,
    /// An upgraded socket outlives its connection task, so the socket itself owns the guards.
    _guards: (DropGuard, ConnectionGuard),
}

impl Socket {
    pub(super) fn new(stream: ClientStream, guards: (DropGuard, ConnectionGuard)) -> Self {
        Self {
            stream,
            write_error: None,
            write_error_delay: Box::pin(sleep(WRITE_ERROR_DELAY)),
            _guards: guards,
        }
    }

    /// Polls `write`, delaying its error if the server has closed the connection.
    fn poll_delayed<T>(
        &mut self,
        cx: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut ClientStream>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let kind = match self.write_error {
            Some(kind) => kind,
            None => match ready!(write(Pin::new(&mut self.stream), cx)) {
                Err(error) if is_closed_by_server(&error) => {
                    let deadline = Instant::now() + WRITE_ERROR_DELAY;
                    self.write_error_delay.as_mut().reset(deadline);
                    *self.write_error.insert(error.kind())
                }
                result => return Poll::Ready(result),
            },
        };

        ready!(self.write_error_delay.as_mut().poll(cx));
        Poll::Ready(Err(kind.into()))
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let remaining = buffer.remaining();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;

        // The kernel only reports a reset once. If a write got it, a truncated response would
        // appear to end normally.
        let is_end = remaining > 0 && buffer.remaining() == remaining;
        if is_end && self.write_error == Some(ErrorKind::ConnectionReset) {
            return Poll::Ready(Err(ErrorKind::ConnectionReset.into()));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_delayed(cx, |stream, cx| stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_delayed(cx, |stream, cx| stream.poll_write_vectored(cx, parts))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_delayed(cx, |stream, cx| stream.poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

fn is_closed_by_server(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::BrokenPipe | ErrorKind::ConnectionReset
    )
}
