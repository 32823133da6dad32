//! A socket wrapper that coalesces small writes and times out unresponsive clients.
//!
//! Without a timeout, a connection that never sends a request would hold its permit forever. Pings
//! don't help: HTTP/2 only sends them after the preface, and HTTP/1.1 doesn't have them.
//!
//! When a change fans out to hundreds of streams on one connection, each stream wakes the
//! connection's task. Writing every update immediately would cost a system call and a packet each.
//! To batch the updates, the first write yields until the other ready tasks have run.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use self::opening::{Opening, Progress};
use crate::net::admission::limits::{FIRST_REQUEST_TIMEOUT, PREFACE_TIMEOUT};
use crate::net::admission::rejection::{CloseReason, RejectionMetrics};
use crate::net::slow_clients::UnresponsiveTimeout;

mod opening;

/// Size of the read buffer used until the first request arrives.
const OPENING_BUFFER_BYTES: usize = 1_024;

#[derive(Debug)]
pub(super) struct Socket<S> {
    socket: S,
    flush: Flush,
    /// Buffers input until the first request has been read, and is `None` afterward.
    opening: Option<Opening>,
    accepted_at: Instant,
    /// The deadline for receiving the preface or the first request.
    deadline: Pin<Box<Sleep>>,
    unresponsive: UnresponsiveTimeout,
    rejections: RejectionMetrics,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flush {
    /// The next write yields to other tasks first.
    Idle,
    /// The task has already yielded, so writes go straight to the socket.
    Writing,
    /// All data has been flushed. The next read resets the state to `Idle`.
    Flushed,
}

impl<S> Drop for Socket<S> {
    fn drop(&mut self) {
        if self.opening.is_some() && self.deadline.is_elapsed() {
            self.rejections.count_close(CloseReason::NoRequest);
        } else if self.unresponsive.has_expired() {
            self.rejections.count_close(CloseReason::Unresponsive);
        }
    }
}

impl<S> Socket<S> {
    pub(super) fn new(socket: S, rejections: RejectionMetrics) -> Self {
        Self {
            socket,
            flush: Flush::Idle,
            opening: Some(Opening::default()),
            accepted_at: Instant::now(),
            deadline: Box::pin(sleep(PREFACE_TIMEOUT)),
            unresponsive: UnresponsiveTimeout::new(),
            rejections,
        }
    }

    /// Yields before the first write in a batch, rescheduling the task behind other ready tasks.
    fn poll_begin_write(&mut self, context: &Context<'_>) -> Poll<()> {
        let has_yielded = self.flush != Flush::Idle;
        self.flush = Flush::Writing;
        if has_yielded {
            return Poll::Ready(());
        }

        context.waker().wake_by_ref();
        Poll::Pending
    }
}

impl<S: AsyncRead + Unpin> Socket<S> {
    /// Reads through `opening`, enforcing the deadline for the first request.
    fn poll_opening(
        &mut self,
        opening: &mut Opening,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while !opening.read(into) && opening.progress() != Progress::Request {
            if self.deadline.as_mut().poll(context).is_ready() {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }

            let mut bytes = [0; OPENING_BUFFER_BYTES];
            let mut bytes = ReadBuf::new(&mut bytes);
            ready!(Pin::new(&mut self.socket).poll_read(context, &mut bytes))?;

            let before = opening.progress();
            opening.receive(bytes.filled());
            if before == Progress::Connected && opening.progress() != before {
                self.deadline
                    .as_mut()
                    .reset(self.accepted_at + FIRST_REQUEST_TIMEOUT);
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Socket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // To batch updates, the first write in each poll of the connection's task yields to other
        // tasks. Every poll starts with a read, so a read after a flush means that a new poll has
        // begun and the next write should yield again.
        if self.flush == Flush::Flushed {
            self.flush = Flush::Idle;
        }

        if let Some(mut opening) = self.opening.take() {
            let read = self.poll_opening(&mut opening, context, into);
            if opening.has_more() {
                self.opening = Some(opening);
            }
            ready!(read)?;
        } else {
            ready!(Pin::new(&mut self.socket).poll_read(context, into))?;
        }

        self.unresponsive.record_read();
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Socket<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_begin_write(context));
        let written = Pin::new(&mut self.socket).poll_write(context, bytes);
        self.unresponsive.enforce(context, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_begin_write(context));
        let written = Pin::new(&mut self.socket).poll_write_vectored(context, bytes);
        self.unresponsive.enforce(context, written)
    }

    /// Returns `false` until the first request, to make h2 coalesce small messages.
    ///
    /// h2 calls this once during setup. Without vectored writes, it copies messages of up to 1 KiB
    /// into a single buffer. With vectored writes, every message over 256 bytes costs a system
    /// call, and most view deltas are that large.
    fn is_write_vectored(&self) -> bool {
        self.opening.is_none() && self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.socket).poll_flush(context);
        ready!(self.unresponsive.enforce(context, flushed))?;
        if self.flush == Flush::Writing {
            self.flush = Flush::Flushed;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let closed = Pin::new(&mut self.socket).poll_shutdown(context);
        self.unresponsive.enforce(context, closed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Wake, Waker};
    use std::time::Duration;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use crate::net::admission::limits::UNRESPONSIVE_TIMEOUT;

    fn connection<S>(socket: S) -> Socket<S> {
        Socket::new(socket, RejectionMetrics::default())
    }

    #[derive(Default)]
    struct WakeCounter(AtomicUsize);

    impl Wake for WakeCounter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns how long a connection stays open if the client sends `sent` and then goes idle.
    async fn time_until_closed(sent: &[u8]) -> Duration {
        let (server, mut client) = duplex(64);
        let mut server = connection(server);
        let started = Instant::now();
        client.write_all(sent).await.expect("sent");
        let ended = server.read_to_end(&mut Vec::new()).await;
        assert_eq!(
            ended.expect_err("read should time out").kind(),
            io::ErrorKind::TimedOut
        );
        started.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn http2_preface_extends_first_request_deadline() {
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
        for (sent, limit) in [
            (&b""[..], PREFACE_TIMEOUT),
            (&preface[..10], PREFACE_TIMEOUT),
            (b"GET / HTTP/1.1\r\n", PREFACE_TIMEOUT),
            (preface, FIRST_REQUEST_TIMEOUT),
        ] {
            let ended = time_until_closed(sent).await;
            assert!(
                ended >= limit && ended < limit + Duration::from_secs(1),
                "{ended:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn blocked_write_times_out() {
        let (server, mut client) = duplex(64);
        let mut server = connection(server);
        let started = Instant::now();
        let write = tokio::spawn(async move { server.write_all(&[0; 256]).await });
        sleep(UNRESPONSIVE_TIMEOUT / 2).await;
        client.read_exact(&mut [0; 32]).await.expect("read");
        let ended = write
            .await
            .expect("no panic")
            .expect_err("write should time out");
        assert_eq!(ended.kind(), io::ErrorKind::TimedOut);
        let expected = UNRESPONSIVE_TIMEOUT * 3 / 2;
        let over = started.elapsed() - expected;
        assert!(over < Duration::from_secs(1), "{over:?}");
    }

    #[tokio::test]
    async fn first_write_is_flushed_after_other_tasks_ran() {
        let woken = Arc::new(WakeCounter::default());
        let waker = Waker::from(Arc::clone(&woken));
        let mut context = Context::from_waker(&waker);
        let (server, _client) = duplex(64);
        let mut server = connection(server);
        let mut write = |bytes: &[u8]| Pin::new(&mut server).poll_write(&mut context, bytes);
        assert!(write(b"one").is_pending());
        assert_eq!(woken.0.load(Ordering::Relaxed), 1);
        // The retry succeeds and includes the data queued in the meantime.
        assert!(matches!(write(b"one, two"), Poll::Ready(Ok(8))));
        assert!(matches!(write(b"three"), Poll::Ready(Ok(5))));
    }

    #[tokio::test]
    async fn written_bytes_are_sent_in_order() {
        let (server, mut client) = duplex(64);
        let mut server = connection(server);
        for word in ["one", "two"] {
            server.write_all(word.as_bytes()).await.expect("written");
            server.flush().await.expect("flushed");
            let mut read = [0; 3];
            client.read_exact(&mut read).await.expect("read");
            assert_eq!(read, word.as_bytes());
            let mut nothing = [0; 1];
            let mut nothing = ReadBuf::new(&mut nothing);
            let read = poll_fn(|context| {
                let read = Pin::new(&mut server).poll_read(context, &mut nothing);
                Poll::Ready(read.is_pending())
            });
            assert!(read.await);
            assert_eq!(server.flush, Flush::Idle);
        }
    }
}
