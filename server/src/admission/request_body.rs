//! Counts the memory of a request, and limits the time until its first message.
//!
//! A message is decoded when all of it has arrived. Without a limit, a client could begin thousands
//! of large messages and never complete them. A stream keeps the buffer of its largest message
//! until it ends.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use tokio::time::{Sleep, sleep};
use tonic::Status;

use crate::admission::client_memory::{ClientMemory, HeldMemory};
use crate::net::connection::data_frames::frame_memory;

/// A request without a response counts as this many bytes: its headers, its stream and its task.
pub(crate) const WAITING_BYTES: usize = 16 << 10;

/// Time in which the first message of a request must arrive. All clients send it at once, also in
/// streams.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of unread frames that are subtracted when a request ends. A connection buffers
/// about as many.
const FRAMES_DROPPED_MAX: usize = 4_096;

/// The head of a gRPC message: a flag, and the length as 4 bytes.
const HEAD_BYTES: usize = 5;

/// A request body whose messages count for the [`MemoryLimit`](super::memory_limit::MemoryLimit).
#[derive(Debug)]
pub(crate) struct LimitedBody<B: Body<Data = Bytes> + Unpin> {
    body: B,
    client: Arc<ClientMemory>,
    memory: HeldMemory,
    message: IncompleteMessage,
    /// The largest size of `message` so far.
    largest: usize,
    /// Whether a message has arrived.
    has_begun: bool,
    /// The end of [`FIRST_MESSAGE_TIMEOUT`], while the replica waits for the first message.
    timeout: Option<Pin<Box<Sleep>>>,
}

/// The received part of a message.
#[derive(Debug, Default)]
struct IncompleteMessage {
    head: [u8; HEAD_BYTES],
    received: usize,
}

impl<B: Body<Data = Bytes> + Unpin> LimitedBody<B> {
    pub(crate) fn new(body: B, client: &Arc<ClientMemory>) -> Self {
        LimitedBody {
            body,
            client: Arc::clone(client),
            memory: client.hold(0),
            message: IncompleteMessage::default(),
            largest: 0,
            has_begun: false,
            timeout: None,
        }
    }

    /// Counts the bytes that the request uses now.
    fn count(&mut self) {
        let waiting = if self.has_begun { 0 } else { WAITING_BYTES };
        self.memory.set(self.largest.max(waiting));
    }
}

impl IncompleteMessage {
    /// The size of the message with its head. `None`: the head is incomplete.
    fn size(&self) -> Option<usize> {
        let [_, length @ ..] = self.head;
        let length = u32::from_be_bytes(length) as usize;
        (self.received >= HEAD_BYTES).then(|| length.saturating_add(HEAD_BYTES))
    }

    /// Adds received bytes. Returns the largest size that the message had meanwhile.
    fn receive(&mut self, mut data: &[u8]) -> usize {
        let mut largest = 0;
        while !data.is_empty() {
            let missing = match self.size() {
                Some(size) => size - self.received,
                None => HEAD_BYTES - self.received,
            };
            let (part, rest) = data.split_at(missing.min(data.len()));
            if let Some(head) = self.head.get_mut(self.received..self.received + part.len()) {
                head.copy_from_slice(part);
            }
            self.received += part.len();
            largest = largest.max(self.received);
            if self.size() == Some(self.received) {
                self.received = 0;
            }
            data = rest;
        }
        largest
    }
}

impl<B: Body<Data = Bytes, Error: Into<tonic::codegen::StdError>> + Unpin> Body for LimitedBody<B> {
    type Data = Bytes;
    type Error = tonic::codegen::StdError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let this = &mut *self;
        let polled = Pin::new(&mut this.body).poll_frame(context);
        if polled.is_pending() && !this.has_begun {
            if this.timeout.is_none() {
                this.count();
            }
            let timeout =
                (this.timeout).get_or_insert_with(|| Box::pin(sleep(FIRST_MESSAGE_TIMEOUT)));
            if timeout.as_mut().poll(context).is_ready() {
                let message = format!(
                    "no complete message of this request arrived within {} s; try again",
                    FIRST_MESSAGE_TIMEOUT.as_secs()
                );
                return Poll::Ready(Some(Err(Status::unavailable(message).into())));
            }
        }
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && let Some(data) = frame.data_ref()
        {
            this.client.remove_frame(frame_memory(data.len()));
            let before = this.message.received;
            this.largest = this.largest.max(this.message.receive(data));
            if this.message.received < before + data.len() {
                this.has_begun = true;
                this.timeout = None;
            }
            this.count();
        }
        polled.map(|frame| frame.map(|frame| frame.map_err(Into::into)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl<B: Body<Data = Bytes> + Unpin> Drop for LimitedBody<B> {
    /// Subtracts what has arrived and was not read. Otherwise a client with many refused requests
    /// would lose its connection.
    fn drop(&mut self) {
        let mut context = Context::from_waker(Waker::noop());
        // More can arrive meanwhile.
        for _ in 0..FRAMES_DROPPED_MAX {
            let polled = Pin::new(&mut self.body).poll_frame(&mut context);
            let Poll::Ready(Some(Ok(frame))) = polled else {
                return;
            };
            let length = frame.data_ref().map_or(0, Bytes::len);
            self.client.remove_frame(frame_memory(length));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{StreamExt, stream};
    use http_body_util::{BodyExt, StreamBody};
    use tokio::time::timeout;

    use super::*;

    /// A body that sends these parts.
    fn body(
        client: &Arc<ClientMemory>,
        parts: &[&[u8]],
    ) -> LimitedBody<impl Body<Data = Bytes, Error = Status> + Unpin + use<>> {
        // As the connection does.
        client.add_frames(
            parts.len(),
            parts.iter().map(|part| frame_memory(part.len())).sum(),
        );
        let frames = parts
            .iter()
            .map(|part| Ok(Frame::data(Bytes::copy_from_slice(part))));
        LimitedBody::new(
            StreamBody::new(stream::iter(frames.collect::<Vec<_>>())),
            client,
        )
    }

    #[tokio::test]
    async fn largest_message_counts_until_the_stream_ends() {
        let client = Arc::default();
        let parts: [&[u8]; 4] = [b"\0\0", b"\0\0\x03ab", b"c\0\0\0\0\0\0\0\0\0\x02a", b"b"];
        let mut body = body(&client, &parts);
        for (waiting, used) in [(3, WAITING_BYTES), (2, WAITING_BYTES), (1, 8), (0, 8)] {
            body.frame().await.expect("a frame").expect("no error");
            assert_eq!(client.bytes(), used + waiting * frame_memory(1));
        }
        drop(body);
        assert_eq!(client.bytes(), 0);
    }

    #[tokio::test]
    async fn unread_request_does_not_count_when_it_ends() {
        let client = Arc::default();
        drop(body(&client, &[b"\0\0\0\0\x01", b"a"]));
        assert_eq!(client.bytes(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_first_message_has_a_time_limit() {
        let waits = async |sent: &'static [u8]| {
            let frame = Ok::<_, Status>(Frame::data(Bytes::from_static(sent)));
            let frames = stream::iter([frame]).chain(stream::pending());
            let mut body = LimitedBody::new(StreamBody::new(frames), &Arc::default());
            body.frame().await.expect("a frame").expect("no error");
            timeout(FIRST_MESSAGE_TIMEOUT * 2, body.frame()).await
        };
        let refused = waits(b"\0\0\0\0\x02a").await.expect("a limit");
        let error = refused.expect("a frame").expect_err("too late");
        assert!(error.to_string().contains("within 10 s"), "{error}");
        waits(b"\0\0\0\0\0").await.expect_err("no limit");
    }
}
