//! The body of a request, for one attempt or for several.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http_body::{Body as _, Frame};
use http_body_util::{BodyStream, Full, StreamBody};
use tonic::body::Body;

/// The body of a request. A single message can be sent again. A stream of messages cannot.
pub(crate) enum RequestBody {
    /// The whole body. `None` if it is empty.
    Whole(Option<Bytes>),
    /// A body that can be read only once. `None` after it was sent.
    Stream(Option<Body>),
}

impl RequestBody {
    /// Polls the body once or twice, to find out whether it is complete.
    pub(crate) fn new(mut body: Body) -> Self {
        if body.is_end_stream() {
            return Self::Whole(None);
        }

        // A waker that does nothing is enough. A body that is not ready is polled again when it is
        // sent, and that poll registers the real waker.
        let mut context = Context::from_waker(Waker::noop());
        let mut poll = || Pin::new(&mut body).poll_frame(&mut context);
        let Poll::Ready(first) = poll() else {
            return Self::Stream(Some(body));
        };
        let Some(first) = first else {
            return Self::Whole(None);
        };

        let second = match &first {
            Ok(frame) if frame.is_data() => poll(),
            _ => Poll::Pending,
        };
        match (first, second) {
            (Ok(frame), Poll::Ready(None)) => Self::Whole(frame.into_data().ok()),
            (first, second) => {
                // The body is a stream, so the frames that were read are put back in front of it.
                let second = match second {
                    Poll::Ready(second) => second,
                    Poll::Pending => None,
                };
                let read: Vec<Result<Frame<Bytes>, _>> =
                    [first].into_iter().chain(second).collect();
                let frames = stream::iter(read).chain(BodyStream::new(body));
                Self::Stream(Some(Body::new(StreamBody::new(frames))))
            }
        }
    }

    /// Returns the body for the next attempt. `None` if it was sent and cannot be sent again.
    pub(crate) fn take(&mut self) -> Option<Body> {
        match self {
            Self::Whole(None) => Some(Body::empty()),
            Self::Whole(Some(data)) => Some(Body::new(Full::new(data.clone()))),
            Self::Stream(body) => body.take(),
        }
    }

    /// Stores a body that was not sent, for the next attempt.
    pub(crate) fn restore(&mut self, unsent: Body) {
        if let Self::Stream(body) = self {
            *body = Some(unsent);
        }
    }

    /// Whether the body can be sent in another attempt.
    pub(crate) fn is_available(&self) -> bool {
        !matches!(self, Self::Stream(None))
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
    async fn body_of_one_message_is_available_again() {
        for body in [frames(&["abc"]), Body::new(Full::new(Bytes::from("abc")))] {
            let mut body = RequestBody::new(body);
            for _ in 0..3 {
                assert_eq!(sent(&mut body).await.unwrap(), "abc");
            }
        }
        let mut empty = RequestBody::new(Body::empty());
        assert!(empty.take().unwrap().is_end_stream());
    }

    #[tokio::test]
    async fn stream_is_complete_and_sent_once() {
        let mut body = RequestBody::new(frames(&["a", "b", "c"]));
        let unsent = body.take().unwrap();
        assert!(!body.is_available());
        body.restore(unsent);
        assert_eq!(sent(&mut body).await.unwrap(), "abc");
        assert!(body.take().is_none());
    }
}
