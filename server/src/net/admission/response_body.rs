//! A response body that tracks unsent bytes and pauses slow clients under memory pressure.
//!
//! When a paused caller resumes, it skips ahead to the latest view.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use tokio::time::{Sleep, sleep};
use tonic::Status;
use tonic::body::Body;
use tracing::{Span, debug, debug_span};

use crate::net::admission::connection::Connection;
use crate::net::admission::limits::MEMORY_CHECK_INTERVAL;
use crate::net::admission::methods::Kind;

pub(crate) struct ResponseBody {
    body: Body,
    connection: Arc<Connection>,
    /// Essential responses are never paused and don't count toward unsent bytes.
    is_essential: bool,
    pause: Option<Pin<Box<Sleep>>>,
    span: Option<StreamSpan>,
}

/// The tracing span for a streaming response. The response needs its own span because it outlives
/// its handler.
///
/// The span is boxed to keep `ResponseBody` small while debug logging is off.
pub(super) struct StreamSpan(Box<Span>);

// === impl StreamSpan ===

impl StreamSpan {
    /// Opens a child of the current span. Returns `None` if `kind` isn't a streaming method or
    /// debug spans are disabled.
    pub(super) fn open(kind: Kind) -> Option<Self> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(1);

        let span = match kind {
            Kind::Subscription(_) | Kind::Keepalive | Kind::Stream | Kind::Follow => {
                debug_span!("stream", id = NEXT_ID.fetch_add(1, Ordering::Relaxed))
            }
            Kind::Lookup | Kind::LongRead | Kind::Change | Kind::Peer => return None,
        };
        if span.is_disabled() {
            return None;
        }

        span.in_scope(|| debug!("stream opened"));
        Some(Self(Box::new(span)))
    }
}

impl Drop for StreamSpan {
    fn drop(&mut self) {
        self.0.in_scope(|| debug!("stream closed"));
    }
}

// === impl ResponseBody ===

impl ResponseBody {
    pub(super) fn new(body: Body, connection: Arc<Connection>, is_essential: bool) -> Self {
        ResponseBody {
            body,
            connection,
            is_essential,
            pause: None,
            span: None,
        }
    }

    pub(super) fn with_span(self, span: Option<StreamSpan>) -> Self {
        Self { span, ..self }
    }

    fn should_pause(&self) -> bool {
        !self.is_essential
            && self.connection.unsent.is_excessive()
            && self.connection.admission.is_under_pressure()
    }

    fn track_frame(&self, frame: Frame<Bytes>) -> Frame<Bytes> {
        if let Some(trailers) = frame.trailers_ref() {
            if self.span.is_some() {
                debug!(status = ?Status::from_header_map(trailers), "ending stream");
            }
            self.connection.admission.rejections.count_grpc(trailers);
        }
        if self.is_essential {
            return frame;
        }
        frame.map_data(|bytes| self.connection.unsent.track(bytes))
    }
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        while self.should_pause() {
            let new_pause = || Box::pin(sleep(MEMORY_CHECK_INTERVAL));
            let pause = self.pause.get_or_insert_with(new_pause);
            ready!(pause.as_mut().poll(context));
            self.pause = None;
        }

        let this = &mut *self;
        let _entered = this.span.as_ref().map(|span| span.0.enter());
        let frame = Pin::new(&mut this.body).poll_frame(context);
        frame.map_ok(|frame| this.track_frame(frame))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use http_body_util::{BodyExt as _, Full};

    use super::*;
    use crate::auth::client_connection::ClientConnection;
    use crate::net::admission::connection::Admission;
    use crate::net::admission::limits::UNSENT_BYTES_MAX;
    use crate::net::admission::methods::Methods;
    use crate::net::admission::pressure_level::MemoryPressure;

    #[tokio::test(start_paused = true)]
    async fn slow_client_is_paused_only_under_memory_pressure() {
        let admission = Arc::new(Admission::new(None, Arc::default(), Methods::default()));
        let pressure = admission.pressure.clone();
        pressure.send_replace(MemoryPressure::Normal);
        let client = ClientConnection::plaintext(([127, 0, 0, 1], 1).into());
        let connection = admission.connect(Arc::new(client));
        let respond = |is_essential| {
            let body = Body::new(Full::new(Bytes::from(vec![0; UNSENT_BYTES_MAX + 1])));
            ResponseBody::new(body, Arc::clone(&connection), is_essential)
        };
        let unread = [(); 2].map(|()| {
            respond(false)
                .frame()
                .now_or_never()
                .expect("frame should be ready")
        });
        pressure.send_replace(MemoryPressure::High);
        let mut paused = respond(false);
        assert!(paused.frame().now_or_never().is_none());
        assert!(respond(true).frame().now_or_never().is_some());
        drop(unread);
        assert!(paused.frame().await.is_some());
    }
}
