//! Helpers for gRPC methods that send pre-encoded responses without copying them.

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

// To reject oversized requests before decoding them, we estimate their memory use from these
// shapes. Each describes one message type: roughly how many bytes a decoded field takes, and which
// field numbers hold nested messages that must be counted too.

/// A request without nested messages.
static FLAT: Shape = Shape {
    field_bytes: 32,
    nested: &[],
};

static WATCH_REQUEST: Shape = Shape {
    field_bytes: 32,
    nested: &[
        (5, &LOAD_REPORTS), // load_reports
    ],
};

static LOAD_REPORTS: Shape = Shape {
    field_bytes: 1_024,
    nested: &[
        (1, &GROUP_LOAD), // loads
    ],
};

static GROUP_LOAD: Shape = Shape {
    field_bytes: 48,
    nested: &[
        (12, &METHOD_LOAD), // methods
        (17, &FLAT),        // instances
    ],
};

static METHOD_LOAD: Shape = Shape {
    field_bytes: 48,
    nested: &[],
};

/// Decodes a watch stream's requests, limiting each to `bytes_max`.
pub(super) fn decode_watch_requests(body: Body, bytes_max: usize) -> Streaming<WatchRequest> {
    let decoder = CheckedDecoder::new(&WATCH_REQUEST);
    Streaming::new_request(decoder, body, None, Some(bytes_max))
}

/// Decodes a unary request of at most `bytes_max`.
pub(super) async fn read_request<T: Message + Default + 'static>(
    body: Body,
    bytes_max: usize,
) -> Result<T, Status> {
    let mut messages =
        Streaming::new_request(CheckedDecoder::new(&FLAT), body, None, Some(bytes_max));
    let message = messages.message().await?;
    message.ok_or_else(|| Status::internal("missing request message"))
}

/// Builds a successful unary response from an already framed message.
pub(super) fn unary_response(frame: Bytes) -> Response<Body> {
    let frames = [Frame::data(frame), Frame::trailers(trailers(Ok(())))];
    response(StreamBody::new(stream::iter(frames.map(Ok))))
}

/// Builds a gRPC response. `body` must end with [`trailers`].
pub(crate) fn response<B>(body: B) -> Response<Body>
where
    B: http_body::Body<Data = Bytes, Error = Status> + Send + 'static,
{
    let mut response = Response::new(Body::new(body));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, CONTENT_TYPE);
    response
}

/// Encodes an RPC's status as trailers.
pub(crate) fn trailers(result: Result<(), Status>) -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(2);
    match result {
        Ok(()) => {
            trailers.insert(Status::GRPC_STATUS, OK);
        }
        // Send only the code if the message isn't a valid header value.
        Err(status) => {
            if status.add_header(&mut trailers).is_err() {
                trailers.insert(Status::GRPC_STATUS, HeaderValue::from(status.code() as i32));
            }
        }
    }
    trailers
}
