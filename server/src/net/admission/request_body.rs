//! Middleware that buffers unary request bodies, enforcing a size limit and a timeout.
//!
//! tonic decodes a message first and then waits for the stream to end. Without this middleware, a
//! client could leave streams open to pin thousands of decoded messages in memory. A decoded
//! message can be up to 200 times its encoded size.

use std::mem;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::Request;
use http_body::Body as HttpBody;
use http_body_util::{BodyExt as _, Full};
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use tower::{BoxError, Service};

use crate::convert::FRAME_HEADER_BYTES;
use crate::net::admission::connection::ClassifiedRequest;
use crate::net::admission::decoded_size::{self, Shape};
use crate::net::admission::limits::{
    CHANGE_REQUEST_BYTES_MAX, JSON_REQUEST_BYTES_MAX, READ_REQUEST_BYTES_MAX, REQUEST_TIMEOUT,
};
use crate::net::admission::methods::{Api, Kind, Method};
use crate::net::admission::rejection::AdmissionError;
use crate::net::admission::unknown_fields;

/// The model used to estimate the decoded size of any unary request. It allows 8,192 fields, and
/// valid requests have at most 1,000.
static REQUEST_SHAPE: Shape = Shape {
    field_bytes: 1_024,
    nested: &[],
};

#[derive(Clone)]
pub(super) struct LimitBody<S>(pub(super) S);

impl<S, B> Service<ClassifiedRequest<B>> for LimitBody<S>
where
    S: Service<ClassifiedRequest<Body>, Error = Status, Future: Send> + Clone + Send + 'static,
    B: HttpBody<Data = Bytes, Error: Into<BoxError> + Send> + Send + Unpin + 'static,
{
    type Response = S::Response;
    type Error = Status;
    type Future = BoxFuture<'static, Result<S::Response, Status>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Status>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, call: ClassifiedRequest<B>) -> Self::Future {
        // Take the service that was driven to readiness, since the clone may not be ready.
        let clone = self.0.clone();
        let mut inner = mem::replace(&mut self.0, clone);

        let ClassifiedRequest {
            connection,
            method,
            request,
        } = call;
        let (head, body) = request.into_parts();
        Box::pin(async move {
            let request = Request::from_parts(head, limit_body(body, method).await?);
            let call = ClassifiedRequest {
                connection,
                method,
                request,
            };
            inner.call(call).await
        })
    }
}

async fn limit_body<B>(body: B, method: &Method) -> Result<Body, Status>
where
    B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Send + Unpin + 'static,
{
    let received = match (method.api, method.kind) {
        (Api::Get | Api::Put | Api::Delete, _) => return Ok(Body::empty()),
        (Api::Post, _) => read_all(body, JSON_REQUEST_BYTES_MAX, 0, |_| Ok(())).await?,
        (Api::Grpc, Kind::Lookup | Kind::LongRead | Kind::Follow) => {
            read(body, READ_REQUEST_BYTES_MAX).await?
        }
        (Api::Grpc, Kind::Change) => read(body, CHANGE_REQUEST_BYTES_MAX).await?,
        // Streams aren't buffered. Their decoders limit the size of each message instead.
        (Api::Grpc, Kind::Subscription(_) | Kind::Keepalive | Kind::Stream | Kind::Peer) => {
            return Ok(Body::new(body));
        }
    };

    // Only gRPC requests need this check, because the HTTP API rejects unknown fields when it
    // parses the JSON.
    if method.api == Api::Grpc
        && method.is_operator_change()
        && let Some(message) = uncompressed_message(&received)
    {
        unknown_fields::check(method.path, message)?;
    }
    Ok(Body::new(Full::new(received)))
}

/// Reads and validates a unary gRPC body, returning the message with its frame header.
async fn read<B>(body: B, bytes_max: usize) -> Result<Bytes, Status>
where
    B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Unpin,
{
    let received = read_all(body, bytes_max, FRAME_HEADER_BYTES, check_one_message).await?;
    if let Some(message) = uncompressed_message(&received) {
        decoded_size::check(message, &REQUEST_SHAPE)?;
    }
    Ok(received)
}

/// Returns the message in a gRPC frame, unless it's compressed. A compressed message needs no
/// checks, because tonic rejects it without decoding.
fn uncompressed_message(frame: &[u8]) -> Option<&[u8]> {
    match frame.split_first_chunk::<FRAME_HEADER_BYTES>()? {
        ([0, ..], message) => Some(message),
        _ => None,
    }
}

/// Buffers a body of up to `header_bytes + bytes_max` bytes, calling `check` on the accumulated
/// data after each frame.
async fn read_all<B>(
    mut body: B,
    bytes_max: usize,
    header_bytes: usize,
    check: fn(&[u8]) -> Result<(), Status>,
) -> Result<Bytes, Status>
where
    B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Unpin,
{
    let mut received = Vec::new();
    let reading = async {
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| Status::from_error(error.into()))?;
            received.extend_from_slice(&frame.into_data().unwrap_or_default());
            if received.len() > header_bytes + bytes_max {
                return Err(Status::from(AdmissionError::TooLarge(bytes_max)));
            }
            check(&received)?;
        }
        Ok(())
    };

    let result = timeout(REQUEST_TIMEOUT, reading).await;
    result.map_err(|_| AdmissionError::Incomplete)??;
    Ok(received.into())
}

fn check_one_message(received: &[u8]) -> Result<(), Status> {
    match received.split_first_chunk::<FRAME_HEADER_BYTES>() {
        Some(([_, length @ ..], rest)) if rest.len() > u32::from_be_bytes(*length) as usize => Err(
            Status::invalid_argument("unary request contains more than one message"),
        ),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{StreamExt, stream};
    use http_body::Frame;
    use http_body_util::StreamBody;
    use tonic::Code;

    use super::*;

    /// Builds a gRPC frame with the given number of empty fields.
    fn frame(fields: usize) -> Vec<u8> {
        let length = u32::try_from(2 * fields).expect("small").to_be_bytes();
        [&[0][..], &length, &b"\x0a\x00".repeat(fields)].concat()
    }

    async fn code(sent: Vec<u8>, is_complete: bool, bytes_max: usize) -> Code {
        let frames = stream::iter([Ok::<_, Status>(Frame::data(Bytes::from(sent)))]);
        let frames = frames.chain(stream::pending().take(usize::from(!is_complete)));
        let read = read(StreamBody::new(frames), bytes_max).await;
        read.map_or_else(|status| status.code(), |_| Code::Ok)
    }

    #[tokio::test(start_paused = true)]
    async fn rejects_incomplete_oversized_and_multi_message_requests() {
        assert_eq!(code(frame(5), true, 10).await, Code::Ok);
        assert_eq!(code(frame(5), false, 10).await, Code::Unavailable);
        assert_eq!(code(frame(5), true, 9).await, Code::OutOfRange);
        let two = frame(0).repeat(2);
        assert_eq!(code(two, true, 10).await, Code::InvalidArgument);
    }

    #[tokio::test]
    async fn rejects_too_many_fields_before_decoding() {
        assert_eq!(code(frame(1_000), true, 1 << 20).await, Code::Ok);
        let rejected = code(frame(10_000), true, 1 << 20).await;
        assert_eq!(rejected, Code::ResourceExhausted);
    }
}
