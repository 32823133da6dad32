//! Middleware that charges request bodies to the client's quota before reading them, and buffers
//! unary ones with a size limit and a timeout.
//!
//! tonic decodes a message first and then waits for the stream to end. Without this middleware, a
//! client could leave streams open to pin thousands of decoded messages in memory. A decoded
//! message can be up to 200 times its encoded size.

use std::mem;
use std::sync::Arc;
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
    request_weight,
};
use crate::net::admission::methods::{Api, Kind, Method};
use crate::net::admission::quota::{Permit, Quota, Resource};
use crate::net::admission::rejection::AdmissionError;
use crate::net::admission::stream_buffer::ChargedBody;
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
            let body = limit_body(body, method, connection.quota.clone()).await?;
            let request = Request::from_parts(head, body);
            let call = ClassifiedRequest {
                connection,
                method,
                request,
            };
            inner.call(call).await
        })
    }
}

async fn limit_body<B>(body: B, method: &Method, quota: Option<Arc<Quota>>) -> Result<Body, Status>
where
    B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Send + Unpin + 'static,
{
    let permit = |resource| Permit::empty(quota.clone(), resource);
    let received = match (method.api, method.kind) {
        (Api::Get | Api::Put | Api::Delete, _) => return Ok(Body::empty()),
        (Api::Post, _) => {
            let content_length = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
            let length = |received: &[u8]| Ok(content_length.max(received.len()));
            read_all(
                body,
                JSON_REQUEST_BYTES_MAX,
                permit(Resource::Requests),
                length,
            )
            .await?
        }
        (Api::Grpc, Kind::Lookup | Kind::LongRead | Kind::Follow) => {
            read(body, READ_REQUEST_BYTES_MAX, permit(Resource::Requests)).await?
        }
        (Api::Grpc, Kind::Change) => {
            read(body, CHANGE_REQUEST_BYTES_MAX, permit(Resource::Requests)).await?
        }
        // Streams aren't buffered. Their decoders limit the size of each message instead.
        (Api::Grpc, Kind::Subscription(_) | Kind::Keepalive | Kind::Stream | Kind::Peer) => {
            let body = Body::new(body);
            if quota.is_none() {
                return Ok(body);
            }
            let charged = ChargedBody::new(body, permit(Resource::Subscriptions));
            return Ok(Body::new(charged));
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
async fn read<B>(body: B, bytes_max: usize, permit: Permit) -> Result<Bytes, Status>
where
    B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Unpin,
{
    let received = read_all(body, bytes_max, permit, declared_length).await?;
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

/// Buffers a body, holding its weight in `permit` until it's complete.
///
/// `length` returns the payload's expected length, given the data received so far.
async fn read_all<B>(
    mut body: B,
    bytes_max: usize,
    mut permit: Permit,
    length: impl Fn(&[u8]) -> Result<usize, Status>,
) -> Result<Bytes, Status>
where
    B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Unpin,
{
    let reading = async move {
        let mut received = Vec::new();
        loop {
            let bytes = length(&received)?;
            if bytes > bytes_max {
                return Err(Status::from(AdmissionError::TooLarge(bytes_max)));
            }
            permit.resize(request_weight(bytes))?;

            let Some(frame) = body.frame().await else {
                return Ok(received.into());
            };
            let frame = frame.map_err(|error| Status::from_error(error.into()))?;
            received.extend_from_slice(&frame.into_data().unwrap_or_default());
        }
    };

    let result = timeout(REQUEST_TIMEOUT, reading).await;
    result.map_err(|_| AdmissionError::Incomplete)?
}

/// Returns the length in a unary request's frame header, or 0 until the header has arrived.
fn declared_length(received: &[u8]) -> Result<usize, Status> {
    let Some(([_, length @ ..], message)) = received.split_first_chunk::<FRAME_HEADER_BYTES>()
    else {
        return Ok(0);
    };

    let length = u32::from_be_bytes(*length) as usize;
    if message.len() > length {
        let message = "unary request contains more than one message";
        return Err(Status::invalid_argument(message));
    }
    Ok(length)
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
        let permit = Permit::empty(None, Resource::Requests);
        let read = read(StreamBody::new(frames), bytes_max, permit).await;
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
