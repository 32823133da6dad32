//! A stream wrapper that yields to the scheduler before each write and during long reads.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// How many bytes to read before yielding to other tasks.
///
/// This keeps an instance from filling its caller's memory with 1xx responses. HTTP/2 flow control
/// doesn't limit them, and each takes 60 times its wire size in memory, which could add up to 120
/// MB per connection. Yielding lets the request's task run and discard them.
const READ_BYTES_PER_TURN: usize = 32 << 10;

pub(crate) struct YieldingStream<S> {
    stream: S,
    /// Whether we've yielded since the last write. hyper sends a request's headers and body from
    /// different tasks. Yielding lets both tasks run, so the request goes out in one write.
    has_yielded: bool,
    /// Bytes read since the last yield.
    read_bytes: usize,
}

impl<S> YieldingStream<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self {
            stream,
            has_yielded: false,
            read_bytes: 0,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for YieldingStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.read_bytes >= READ_BYTES_PER_TURN {
            self.read_bytes = 0;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(cx, buffer);
        self.read_bytes = match polled {
            Poll::Ready(_) => self.read_bytes + buffer.filled().len() - before,
            Poll::Pending => 0,
        };
        polled
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for YieldingStream<S> {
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
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if !self.has_yielded {
            self.has_yielded = true;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        self.has_yielded = false;
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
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

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn continuous_reads_yield_periodically() {
        let sent = vec![7; 1 << 20];
        let (mut stream, mut received) = (YieldingStream::new(&sent[..]), Vec::new());
        assert!(stream.read_to_end(&mut received).now_or_never().is_none());
        assert!(received.len() <= 2 * READ_BYTES_PER_TURN);
        stream.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, sent);
    }
}
