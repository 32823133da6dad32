//! A connection of a client: closes it if no request comes, if the client reads nothing, or if it
//! was revoked. Combines small writes.
//!
//! A connection that never sends a request would keep its place in the connection limit for ever:
//! the HTTP/2 keepalive begins after the preface, and HTTP/1.1 has none. It also closes no
//! connection whose socket takes no bytes, because it first sends the reason.
//!
//! When one change is sent on hundreds of streams of a connection, each stream wakes the task of
//! the connection. Without this type each update would be a system call and a packet. The first
//! write waits until the other ready tasks have run. Then all updates are written together.

use std::any::Any;
use std::io::{self, IoSlice};
use std::iter;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::either::Either;
use trimtab_tls::accept::ServerStream;

use self::data_frames::DataFrames;
use self::opening::{Opening, Progress};
use crate::auth::client_connection::ClientConnection;
use crate::callers::lost_callers::RETURN_WITHIN;
use crate::net::open_connections::{Entry, OpenConnections};

pub(crate) mod data_frames;
mod opening;

/// Time after which a connection is closed if neither the HTTP/2 preface nor the head of an
/// HTTP/1.1 request arrived.
const GREETING_TIMEOUT: Duration = Duration::from_secs(5);

/// Time after which an HTTP/2 connection is closed if no request arrived. Some clients connect
/// before they have a call to make; they connect again when they have.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A client that is silent for this long gets an HTTP/2 ping.
pub(crate) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Time that the client has to answer the ping, and to read when the socket is full. A caller that
/// hangs may use an old route when it wakes up, so it must count as connected. If its process ends,
/// the system closes the connection.
pub(crate) const KEEPALIVE_TIMEOUT: Duration = RETURN_WITHIN.saturating_sub(KEEPALIVE_INTERVAL);

/// Size of the buffer before the first request, in bytes.
const OPENING_BUFFER_BYTES: usize = 1_024;

#[derive(Debug)]
pub(crate) struct Connection<S> {
    socket: S,
    turn: Turn,
    /// `None` after the first request.
    opening: Option<Opening>,
    accepted: Instant,
    /// The time at which the connection is closed, unless a request comes.
    deadline: Pin<Box<Sleep>>,
    /// Set while the socket takes no bytes: the time at which the connection is closed.
    blocked: Option<Pin<Box<Sleep>>>,
    client: Arc<ClientConnection>,
    /// Counts the requests that wait to be read. `None`: they do not count.
    data_frames: Option<DataFrames>,
    /// Returns when the connection must be closed.
    closed: oneshot::Receiver<()>,
    /// Returns when a new connection got its place. `None`: it keeps its place.
    replaced: Option<oneshot::Receiver<()>>,
    _entry: Entry,
    /// The place in the connection limit.
    _place: Box<dyn Any + Send>,
}

/// Flush state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Turn {
    /// Nothing is buffered.
    Idle,
    /// The other ready tasks have run. Writes go to the socket.
    Writing,
    /// All data was written. The next write waits again.
    Flushed,
}

impl<S> Connection<S> {
    pub(crate) fn new(
        socket: S,
        client: ClientConnection,
        connections: &OpenConnections,
        place: Box<dyn Any + Send>,
    ) -> Self {
        let (client, entry, closed) = connections.add(client);
        Self {
            socket,
            client,
            data_frames: None,
            closed,
            replaced: None,
            _entry: entry,
            turn: Turn::Idle,
            opening: Some(Opening::default()),
            accepted: Instant::now(),
            deadline: Box::pin(sleep(GREETING_TIMEOUT)),
            blocked: None,
            _place: place,
        }
    }

    /// Also closes the connection when `replaced` returns.
    pub(crate) fn closed_by(self, replaced: oneshot::Receiver<()>) -> Self {
        let replaced = Some(replaced);
        Self { replaced, ..self }
    }

    /// Counts the data of HTTP/2 requests from now on. It must be subtracted when it is read.
    pub(crate) fn count_requests(&mut self) {
        self.data_frames = Some(DataFrames::default());
    }

    pub(crate) fn client(&self) -> Arc<ClientConnection> {
        Arc::clone(&self.client)
    }

    /// Fails if the connection must be closed.
    fn check_open(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let mut signals = iter::once(&mut self.closed).chain(&mut self.replaced);
        if signals.any(|signal| signal.is_terminated() || Pin::new(signal).poll(context).is_ready())
        {
            Err(io::ErrorKind::ConnectionAborted.into())
        } else {
            Ok(())
        }
    }

    /// Returns the result of a write. Fails if the socket has taken no bytes for too long.
    fn limit_wait<T>(
        &mut self,
        context: &mut Context<'_>,
        written: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if written.is_ready() {
            self.blocked = None;
            return written;
        }
        let closes = || Box::pin(sleep(KEEPALIVE_TIMEOUT));
        let blocked = self.blocked.get_or_insert_with(closes);
        ready!(blocked.as_mut().poll(context));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }

    /// Whether to write now. If not, wakes the task again, so that it runs after the other ready
    /// tasks.
    fn is_due(&mut self, context: &Context<'_>) -> bool {
        let due = self.turn != Turn::Idle;
        self.turn = Turn::Writing;
        if !due {
            context.waker().wake_by_ref();
        }
        due
    }
}

impl Connection<ServerStream> {
    /// Moves the socket and the timer to the current runtime. Otherwise their events would wait for
    /// the runtime in which they were created.
    pub(crate) fn move_to_current_runtime(&mut self) -> io::Result<()> {
        let socket = match &mut self.socket {
            Either::Left(tls) => tls.get_mut().0,
            Either::Right(socket) => socket,
        };
        let copy = SockRef::from(&*socket).try_clone()?;
        *socket = TcpStream::from_std(copy.into())?;
        self.deadline = Box::pin(sleep(GREETING_TIMEOUT));
        Ok(())
    }
}

impl<S: AsyncRead + Unpin> Connection<S> {
    /// Reads up to the end of the first request.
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
                    .reset(self.accepted + REQUEST_TIMEOUT);
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Connection<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // The task of a connection reads first each time it runs.
        if self.turn == Turn::Flushed {
            self.turn = Turn::Idle;
        }
        self.check_open(context)?;
        let before = into.filled().len();
        if let Some(mut opening) = self.opening.take() {
            let read = self.poll_opening(&mut opening, context, into);
            if opening.has_more() {
                self.opening = Some(opening);
            }
            ready!(read)?;
        } else {
            ready!(Pin::new(&mut self.socket).poll_read(context, into))?;
        }
        if let Some(frames) = &mut self.data_frames {
            let (count, bytes) = frames.receive(&into.filled()[before..]);
            let hpack = frames.hpack_bytes();
            let memory = &self.client.memory;
            memory.add_frames(count, bytes);
            memory.hpack.store(hpack, Ordering::Relaxed);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Connection<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        // HTTP/2 does not read while it cannot write.
        self.check_open(context)?;
        if !self.is_due(context) {
            return Poll::Pending;
        }
        let written = Pin::new(&mut self.socket).poll_write(context, bytes);
        self.limit_wait(context, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        // HTTP/2 does not read while it cannot write.
        self.check_open(context)?;
        if !self.is_due(context) {
            return Poll::Pending;
        }
        let written = Pin::new(&mut self.socket).poll_write_vectored(context, bytes);
        self.limit_wait(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_open(context)?;
        let flushed = Pin::new(&mut self.socket).poll_flush(context);
        ready!(self.limit_wait(context, flushed))?;
        if self.turn == Turn::Writing {
            self.turn = Turn::Flushed;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let closed = Pin::new(&mut self.socket).poll_shutdown(context);
        self.limit_wait(context, closed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Wake, Waker};
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
    use tokio::sync::Semaphore;

    fn connection<S>(socket: S) -> Connection<S> {
        let places = Arc::new(Semaphore::new(1));
        let place = places.try_acquire_owned().expect("a place");
        let client = ClientConnection::plain_text(([127, 0, 0, 1], 1).into());
        Connection::new(socket, client, &OpenConnections::default(), Box::new(place))
    }

    #[derive(Default)]
    struct Woken(AtomicUsize);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// The time after which a connection is closed if the client sends `sent` and then nothing.
    async fn ends_after(sent: &[u8]) -> Duration {
        let (ours, mut theirs) = duplex(64);
        let mut ours = connection(ours);
        let began = Instant::now();
        theirs.write_all(sent).await.expect("sent");
        let ended = ours.read_to_end(&mut Vec::new()).await;
        assert_eq!(ended.expect_err("too late").kind(), io::ErrorKind::TimedOut);
        began.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn connection_without_request_ends_later_when_it_speaks_http2() {
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
        for (sent, limit) in [
            (&b""[..], GREETING_TIMEOUT),
            (&preface[..10], GREETING_TIMEOUT),
            (b"GET / HTTP/1.1\r\n", GREETING_TIMEOUT),
            (preface, REQUEST_TIMEOUT),
        ] {
            let ended = ends_after(sent).await;
            assert!(
                ended >= limit && ended < limit + Duration::from_secs(1),
                "{ended:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn connection_ends_when_its_socket_takes_no_bytes_for_long() {
        let (ours, mut theirs) = duplex(64);
        let mut ours = connection(ours);
        let started = Instant::now();
        let write = tokio::spawn(async move { ours.write_all(&[0; 256]).await });
        sleep(KEEPALIVE_TIMEOUT / 2).await;
        theirs.read_exact(&mut [0; 32]).await.expect("read");
        let ended = write.await.expect("no panic").expect_err("it is full");
        assert_eq!(ended.kind(), io::ErrorKind::TimedOut);
        let expected = KEEPALIVE_TIMEOUT * 3 / 2;
        let over = started.elapsed() - expected;
        assert!(over < Duration::from_secs(1), "{over:?}");
    }

    #[tokio::test]
    async fn first_write_is_flushed_after_other_tasks_ran() {
        let woken = Arc::new(Woken::default());
        let waker = Waker::from(Arc::clone(&woken));
        let mut context = Context::from_waker(&waker);
        let (ours, _theirs) = duplex(64);
        let mut ours = connection(ours);
        let mut write = |bytes: &[u8]| Pin::new(&mut ours).poll_write(&mut context, bytes);
        assert!(write(b"one").is_pending());
        assert_eq!(woken.0.load(Ordering::Relaxed), 1);
        // The second call writes, also the data that came meanwhile.
        assert!(matches!(write(b"one, two"), Poll::Ready(Ok(8))));
        assert!(matches!(write(b"three"), Poll::Ready(Ok(5))));
    }

    #[tokio::test]
    async fn written_bytes_are_sent_in_order() {
        let (ours, mut theirs) = duplex(64);
        let mut ours = connection(ours);
        for word in ["one", "two"] {
            ours.write_all(word.as_bytes()).await.expect("written");
            ours.flush().await.expect("flushed");
            let mut read = [0; 3];
            theirs.read_exact(&mut read).await.expect("read");
            assert_eq!(read, word.as_bytes());
            let mut nothing = [0; 1];
            let mut nothing = ReadBuf::new(&mut nothing);
            let read = poll_fn(|context| {
                let read = Pin::new(&mut ours).poll_read(context, &mut nothing);
                Poll::Ready(read.is_pending())
            });
            assert!(read.await);
            assert_eq!(ours.turn, Turn::Idle);
        }
    }
}
