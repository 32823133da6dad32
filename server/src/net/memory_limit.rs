//! Limits the memory that clients use.
//!
//! A view can have 40 MB. A client could request thousands of them and read none, begin thousands
//! of large messages, or subscribe to millions of services. While all clients together have too
//! many unread responses, those with many of them get no new ones. If they then read almost
//! nothing, or if all clients use too much memory, the largest connections are closed. Clients with
//! normal use are served, even if they have the same identity.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::Response;
use http_body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Sleep, sleep};
use tonic::Status;
use tonic::body::Body;
use tracing::warn;

use crate::admission::client_memory::{ClientMemory, HeldMemory};
use crate::net::open_connections::OpenConnections;

/// Maximum memory of all clients, in bytes. Beyond it, connections are closed.
const CLIENTS_BYTES_MAX: usize = 1 << 30;

/// Maximum size of all unread responses, in bytes. Beyond it, responses wait.
const UNREAD_BYTES_MAX: usize = 256 << 20;

/// A client with fewer unread bytes never waits.
const OWN_UNREAD_BYTES_MAX: usize = 1 << 20;

/// If responses wait, and clients read fewer bytes than this in [`PROGRESS_TIME`], connections are
/// closed.
const PROGRESS_BYTES_MIN: usize = UNREAD_BYTES_MAX / 10;
const PROGRESS_TIME: Duration = Duration::from_secs(1);

/// How often the memory of all clients is compared with its maximum.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How often a waiting response looks whether clients have read others.
const PAUSE: Duration = Duration::from_millis(50);

/// Memory of a stream, in bytes.
const STREAM_BYTES: usize = 4 << 10;

/// Smaller parts of a response count for each stream. Larger ones are often the same view, which is
/// in memory once.
const SHARED_BYTES_MIN: usize = 1 << 10;

/// Minimum memory of a part of a response, in bytes.
const PART_BYTES_MIN: usize = 256;

/// Clones share the limit.
#[derive(Clone, Debug)]
pub(crate) struct MemoryLimit(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    /// Size of all unread responses, in bytes.
    unread: AtomicUsize,
    /// Large unread parts of responses by address and length, with their number of streams.
    parts: Mutex<HashMap<(usize, usize), usize>>,
    /// The bytes that clients have read since the start.
    read: AtomicUsize,
    open: OpenConnections,
}

/// A response that waits while its client has too many unread ones.
struct LimitedResponse {
    body: Body,
    limit: MemoryLimit,
    client: Arc<ClientMemory>,
    _stream: HeldMemory,
    /// Set while it waits.
    pause: Option<Pin<Box<Sleep>>>,
}

/// A small part of a response. Counts until it is sent, or its stream ends.
#[derive(Debug)]
struct SmallPart {
    bytes: Bytes,
    _memory: HeldMemory,
}

/// A large part of a response. Counts as a small one, but only once for all streams.
#[derive(Debug)]
struct LargePart {
    bytes: Bytes,
    limit: MemoryLimit,
    client: Arc<ClientMemory>,
}

// === impl MemoryLimit ===

impl MemoryLimit {
    pub(crate) fn new(open: OpenConnections) -> Self {
        MemoryLimit(Arc::new(Inner {
            unread: AtomicUsize::new(0),
            parts: Mutex::default(),
            read: AtomicUsize::new(0),
            open,
        }))
    }

    /// Counts the parts of a response until they are sent. The response waits while clients have
    /// too many unread ones.
    pub(crate) fn limit(
        &self,
        client: &Arc<ClientMemory>,
        response: Response<Body>,
    ) -> Response<Body> {
        response.map(|body| {
            Body::new(LimitedResponse {
                body,
                limit: self.clone(),
                client: Arc::clone(client),
                _stream: client.hold(STREAM_BYTES),
                pause: None,
            })
        })
    }

    /// Closes the largest connections when clients use too much memory. `of_process` is the memory
    /// limit of the replica, in bytes. Never returns.
    pub(crate) async fn close_connections(self, of_process: Option<usize>) {
        // Streams and subscriptions can take three times the memory that is counted for them.
        let held_max = of_process.unwrap_or(usize::MAX) / 4;
        tokio::join!(self.limit_all(held_max), self.limit_unread());
    }

    async fn limit_all(&self, held_max: usize) {
        loop {
            sleep(CHECK_INTERVAL).await;
            let (held, unread) = (self.0.open.memory(), self.0.unread.load(Ordering::Relaxed));
            if held + unread > CLIENTS_BYTES_MAX || held > held_max {
                // Closed connections count until their tasks end. Other clients must not lose
                // connections for them.
                let clients = self.0.open.clients();
                let of_open: usize = clients.iter().map(|client| client.memory.bytes()).sum();
                let half = CLIENTS_BYTES_MAX.min(held_max) / 2;
                self.close_largest(half.min(of_open.saturating_sub(half)));
            }
        }
    }

    async fn limit_unread(&self) {
        loop {
            let (before, was_full) = (self.0.read.load(Ordering::Relaxed), self.is_full());
            sleep(PROGRESS_TIME).await;
            let read = self.0.read.load(Ordering::Relaxed).wrapping_sub(before);
            if was_full && self.is_full() && read < PROGRESS_BYTES_MIN {
                self.close_largest(UNREAD_BYTES_MAX / 2);
            }
        }
    }

    fn is_full(&self) -> bool {
        self.0.unread.load(Ordering::Relaxed) > UNREAD_BYTES_MAX
    }

    fn close_largest(&self, bytes: usize) {
        let closed = self.0.open.close_largest(bytes);
        if let Some(client) = closed.first() {
            warn!(
                connections = closed.len(),
                client = client.name(),
                "connections are closed: their requests and unread responses use too much memory"
            );
        }
    }

    fn remove_unread(&self, bytes: usize) {
        self.0.unread.fetch_sub(bytes, Ordering::Relaxed);
        self.0.read.fetch_add(bytes, Ordering::Relaxed);
    }
}

// === impl LimitedResponse ===

impl LimitedResponse {
    fn count(&self, bytes: Bytes) -> Bytes {
        if bytes.len() < SHARED_BYTES_MIN {
            let memory = self.client.hold(bytes.len().max(PART_BYTES_MIN));
            return Bytes::from_owner(SmallPart {
                bytes,
                _memory: memory,
            });
        }
        LargePart::count(bytes, self.limit.clone(), Arc::clone(&self.client))
    }
}

impl HttpBody for LimitedResponse {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        while this.limit.is_full()
            && this.client.unread.load(Ordering::Relaxed) > OWN_UNREAD_BYTES_MAX
        {
            let pause = this.pause.get_or_insert_with(|| Box::pin(sleep(PAUSE)));
            ready!(pause.as_mut().poll(context));
            this.pause = None;
        }
        let frame = ready!(Pin::new(&mut this.body).poll_frame(context));
        Poll::Ready(frame.map(|frame| Ok(frame?.map_data(|bytes| this.count(bytes)))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

// === impl SmallPart ===

impl AsRef<[u8]> for SmallPart {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

// === impl LargePart ===

impl LargePart {
    fn count(bytes: Bytes, limit: MemoryLimit, client: Arc<ClientMemory>) -> Bytes {
        let part = LargePart {
            bytes,
            limit,
            client,
        };
        let length = part.bytes.len();
        part.client.unread.fetch_add(length, Ordering::Relaxed);
        let mut parts = locked(&part.limit.0.parts);
        let streams = parts.entry(part.key()).or_default();
        *streams += 1;
        if *streams == 1 {
            part.limit.0.unread.fetch_add(length, Ordering::Relaxed);
        }
        drop(parts);
        Bytes::from_owner(part)
    }

    fn key(&self) -> (usize, usize) {
        (self.bytes.as_ptr().addr(), self.bytes.len())
    }
}

impl AsRef<[u8]> for LargePart {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for LargePart {
    fn drop(&mut self) {
        let length = self.bytes.len();
        self.client.unread.fetch_sub(length, Ordering::Relaxed);
        let mut parts = locked(&self.limit.0.parts);
        if let Some(streams) = parts.get_mut(&self.key()) {
            *streams -= 1;
            if *streams == 0 {
                parts.remove(&self.key());
                self.limit.remove_unread(length);
            }
        }
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, stream};
    use http_body_util::{BodyExt as _, StreamBody};
    use tokio::sync::oneshot;
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;
    use crate::auth::client_connection::ClientConnection;
    use crate::net::open_connections::Entry;

    struct Client {
        memory: Arc<ClientMemory>,
        closed: oneshot::Receiver<()>,
        _entry: Entry,
    }

    impl Client {
        fn connect(open: &OpenConnections, host: u8) -> Client {
            let client = ClientConnection::plain_text(([127, 0, 0, host], 1).into());
            let (client, entry, closed) = open.add(client);
            Client {
                memory: Arc::clone(&client.memory),
                closed,
                _entry: entry,
            }
        }

        fn is_open(&mut self) -> bool {
            self.closed.try_recv() == Err(TryRecvError::Empty)
        }
    }

    fn response(limit: &MemoryLimit, client: &Client, part: &Bytes) -> Body {
        let frame = Ok::<_, Status>(Frame::data(Bytes::clone(part)));
        let body = Body::new(StreamBody::new(stream::iter([frame])));
        limit.limit(&client.memory, Response::new(body)).into_body()
    }

    /// The next part of a response, if it does not wait.
    fn next(body: &mut Body) -> Option<Bytes> {
        let frame = body.frame().now_or_never()??.expect("no error");
        frame.into_data().ok()
    }

    #[tokio::test(start_paused = true)]
    async fn responses_wait_and_the_largest_connections_are_closed_if_clients_do_not_read() {
        let open = OpenConnections::default();
        let limit = MemoryLimit::new(open.clone());
        let (mut small, mut large) = (Client::connect(&open, 1), Client::connect(&open, 2));
        let _closing = tokio::spawn(limit.clone().close_connections(None));
        // Many streams of one connection send the same view.
        let view = || Bytes::from(vec![0; UNREAD_BYTES_MAX / 4]);
        let shared = view();
        let send = |client: &Client, view: &Bytes| next(&mut response(&limit, client, view));
        let few: Vec<_> = (0..3).map(|_| send(&small, &shared)).collect();
        let mut many: Vec<_> = (0..4).map(|_| send(&large, &view())).collect();
        assert!(few.iter().chain(&many).all(Option::is_some));
        let mut waiting = response(&limit, &small, &shared);
        assert_eq!(next(&mut waiting), None);

        // The clients read: the response waits, and no connection is closed.
        for _ in 0..3 {
            sleep(PROGRESS_TIME / 2).await;
            many.remove(0);
            many.push(send(&large, &view()));
            assert_eq!(next(&mut waiting), None);
        }
        assert!(small.is_open() && large.is_open());
        sleep(PROGRESS_TIME * 2).await;
        assert!(small.is_open() && !large.is_open());
        // A client without unread responses does not wait.
        let other = Client::connect(&open, 3);
        assert!(limit.is_full() && send(&other, &view()).is_some());
        drop(many);
        sleep(PAUSE).await;
        assert!(next(&mut waiting).is_some());
        drop((few, waiting));
        assert_eq!(limit.0.unread.load(Ordering::Relaxed), 0);
        assert_eq!(small.memory.bytes(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn largest_connection_is_closed_when_all_clients_use_too_much() {
        let open = OpenConnections::default();
        let (mut small, mut large) = (Client::connect(&open, 1), Client::connect(&open, 2));
        let _closing = tokio::spawn(MemoryLimit::new(open.clone()).close_connections(None));
        let _streams = small.memory.hold(CLIENTS_BYTES_MAX / 4);
        let mut streams = large.memory.hold(CLIENTS_BYTES_MAX / 4 * 3);
        sleep(CHECK_INTERVAL * 2).await;
        assert!(small.is_open() && large.is_open());
        streams.set(CLIENTS_BYTES_MAX);
        sleep(CHECK_INTERVAL).await;
        assert!(small.is_open() && !large.is_open());
    }

    #[tokio::test(start_paused = true)]
    async fn clients_get_a_quarter_of_a_small_container() {
        let open = OpenConnections::default();
        let (mut client, mut other) = (Client::connect(&open, 1), Client::connect(&open, 2));
        let _closing = tokio::spawn(MemoryLimit::new(open.clone()).close_connections(Some(400)));
        let (mut streams, _few) = (client.memory.hold(90), other.memory.hold(10));
        sleep(CHECK_INTERVAL * 2).await;
        assert!(client.is_open());
        streams.set(91);
        sleep(CHECK_INTERVAL * 5).await;
        assert!(!client.is_open() && other.is_open());
    }
}
