//! Request bodies that can be replayed for retries when possible.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::{BodyStream, Full, StreamBody};
use tonic::Status;
use tonic::body::Body;
use trimtab_client_core::load_report::Upload;

/// A request body. Single-frame bodies can be replayed, but streams can't.
pub(crate) enum RequestBody {
    /// The whole body. `None` if it is empty.
    Buffered(Option<Bytes>),
    /// A body that can be read only once.
    Stream {
        /// `None` once it has been sent.
        body: Option<Body>,
        upload: Arc<Upload>,
    },
}

/// A streamed body that records its stalls and errors.
struct TrackedBody {
    inner: Body,
    upload: Arc<Upload>,
    tracks_stalls: bool,
}

impl RequestBody {
    /// Buffers the body if it's immediately available as a single frame, and streams it otherwise.
    pub(crate) fn new(mut body: Body, tracks_stalls: bool) -> Self {
        if body.is_end_stream() {
            return Self::Buffered(None);
        }

        // A no-op waker is safe here, because a pending body is polled again with the real waker
        // when it's sent.
        let mut context = Context::from_waker(Waker::noop());
        let mut poll = || Pin::new(&mut body).poll_frame(&mut context);
        let Poll::Ready(first) = poll() else {
            return Self::stream(body, tracks_stalls);
        };
        let Some(first) = first else {
            return Self::Buffered(None);
        };

        let second = match &first {
            Ok(frame) if frame.is_data() => poll(),
            _ => Poll::Pending,
        };
        match (first, second) {
            (Ok(frame), Poll::Ready(None)) => Self::Buffered(frame.into_data().ok()),
            (first, second) => {
                // This is a stream, so prepend the frames that were already consumed.
                let second = match second {
                    Poll::Ready(second) => second,
                    Poll::Pending => None,
                };
                let read: Vec<Result<Frame<Bytes>, _>> =
                    [first].into_iter().chain(second).collect();
                let frames = stream::iter(read).chain(BodyStream::new(body));
                Self::stream(Body::new(StreamBody::new(frames)), tracks_stalls)
            }
        }
    }

    fn stream(inner: Body, tracks_stalls: bool) -> Self {
        let upload = Arc::new(Upload::default());
        let tracked = TrackedBody {
            inner,
            upload: Arc::clone(&upload),
            tracks_stalls,
        };

        Self::Stream {
            body: Some(Body::new(tracked)),
            upload,
        }
    }

    /// Returns the body for the next attempt, or `None` if it's a stream that was already sent.
    pub(crate) fn take(&mut self) -> Option<Body> {
        match self {
            Self::Buffered(None) => Some(Body::empty()),
            Self::Buffered(Some(data)) => Some(Body::new(Full::new(data.clone()))),
            Self::Stream { body, .. } => body.take(),
        }
    }

    /// Puts back an unsent body so that the next attempt can use it.
    pub(crate) fn restore(&mut self, unsent: Body) {
        if let Self::Stream { body, .. } = self {
            *body = Some(unsent);
        }
    }

    /// Returns `true` if the body can be used for another attempt.
    pub(crate) fn is_available(&self) -> bool {
        !matches!(self, Self::Stream { body: None, .. })
    }
}

impl http_body::Body for TrackedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let polled = Pin::new(&mut self.inner).poll_frame(cx);
        match polled {
            Poll::Ready(Some(Err(_))) => self.upload.fail(),
            _ if !self.tracks_stalls => {}
            Poll::Ready(_) => self.upload.resume(Instant::now()),
            Poll::Pending => self.upload.stall(Instant::now()),
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;

    fn frames(data: &[&'static str]) -> Body {
        let frames = data.iter().map(|data| Ok(Frame::data(Bytes::from(*data))));
        let frames: Vec<Result<_, tonic::Status>> = frames.collect();
        Body::new(StreamBody::new(stream::iter(frames)))
    }

    async fn sent(body: &mut RequestBody) -> Option<Bytes> {
        Some(body.take()?.collect().await.unwrap().to_bytes())
    }

    #[tokio::test]
    async fn single_frame_body_can_be_replayed() {
        for body in [frames(&["abc"]), Body::new(Full::new(Bytes::from("abc")))] {
            let mut body = RequestBody::new(body, true);
            for _ in 0..3 {
                assert_eq!(sent(&mut body).await.unwrap(), "abc");
            }
        }
        let mut empty = RequestBody::new(Body::empty(), true);
        assert!(empty.take().unwrap().is_end_stream());
    }

    #[tokio::test]
    async fn stream_is_complete_and_sent_once() {
        let mut body = RequestBody::new(frames(&["a", "b", "c"]), true);
        let unsent = body.take().unwrap();
        assert!(!body.is_available());
        body.restore(unsent);
        assert_eq!(sent(&mut body).await.unwrap(), "abc");
        assert!(body.take().is_none());
    }
}
