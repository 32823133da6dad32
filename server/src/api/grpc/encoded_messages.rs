//! gRPC calls whose responses are encoded already: they are sent without a copy.

use bytes::Bytes;
use futures_util::stream;
use http::{HeaderMap, HeaderValue, Response, header};
use http_body::Frame;
use http_body_util::StreamBody;
use prost::Message;
use tonic::body::Body;
use tonic::{Status, Streaming};
use trimtab_proto::v1::WatchRequest;

use crate::net::admission::decoded_size::{CheckedDecoder, Shape};

const CONTENT_TYPE: HeaderValue = HeaderValue::from_static("application/grpc");
const OK: HeaderValue = HeaderValue::from_static("0");

static FLAT: Shape = Shape {
    field_bytes: 32,
    nested: &[],
};

/// Field 5 has the load reports.
static WATCH_REQUEST: Shape = Shape {
    field_bytes: 32,
    nested: &[(
        5,
        &Shape {
            field_bytes: 1_024,
            nested: &[(1, &GROUP_LOAD)],
        },
    )],
};

/// Field 12 has the methods.
static GROUP_LOAD: Shape = Shape {
    field_bytes: 48,
    nested: &[(
        12,
        &Shape {
            field_bytes: 48,
            nested: &[],
        },
    )],
};

/// The messages of a watch stream. Each has at most `bytes_max`.
pub(super) fn watch_requests(body: Body, bytes_max: usize) -> Streaming<WatchRequest> {
    let decoder = CheckedDecoder::new(&WATCH_REQUEST);
    Streaming::new_request(decoder, body, None, Some(bytes_max))
}

/// The message of a unary call.
pub(super) async fn read_request<T: Message + Default + 'static>(
    body: Body,
    bytes_max: usize,
) -> Result<T, Status> {
    let mut messages =
        Streaming::new_request(CheckedDecoder::new(&FLAT), body, None, Some(bytes_max));
    let message = messages.message().await?;
    message.ok_or_else(|| Status::internal("the request has no message"))
}

/// A response with one message, in its gRPC frame.
pub(super) fn unary_response(frame: Bytes) -> Response<Body> {
    let frames = [Frame::data(frame), Frame::trailers(trailers(Ok(())))];
    response(StreamBody::new(stream::iter(frames.map(Ok))))
}

/// A response with this body, which ends with [`trailers`].
pub(crate) fn response<B>(body: B) -> Response<Body>
where
    B: http_body::Body<Data = Bytes, Error = Status> + Send + 'static,
{
    let mut response = Response::new(Body::new(body));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, CONTENT_TYPE);
    response
}

/// The status of a call.
pub(crate) fn trailers(result: Result<(), Status>) -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(2);
    match result {
        Ok(()) => {
            trailers.insert(Status::GRPC_STATUS, OK);
        }
        // A message that is not valid in a header is left out.
        Err(status) => {
            if status.add_header(&mut trailers).is_err() {
                trailers.insert(Status::GRPC_STATUS, HeaderValue::from(status.code() as i32));
            }
        }
    }
    trailers
}
