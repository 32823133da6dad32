//! Decodes the requests and encodes the responses of xDS streams.
//!
//! The generated services are not used. They decode any node, and each stream keeps a buffer as large as its largest
//! response.

use std::marker::PhantomData;

use bytes::{Buf, Bytes};
use futures_util::{Stream, StreamExt, stream};
use http::Response;
use http_body::Frame;
use http_body_util::StreamBody;
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, skip_field};
use tonic::body::Body;
use tonic::codec::{DecodeBuf, Decoder};
use tonic::{Status, Streaming};

use crate::api::grpc::encoded_messages::{response, trailers};
use crate::auth::access::REQUEST_BYTES_MAX;
use crate::convert;

/// Maximum size of the node in a request, in bytes. Its metadata takes up to 250 times as much memory. An Envoy that names
/// 1,024 services sends about half of it.
const NODE_BYTES_MAX: usize = 256 << 10;

struct RequestDecoder<T> {
    /// The number of the field `node` in `T`.
    node_field: u32,
    message: PhantomData<T>,
}

/// The requests of a stream. `node_field` is the number of the field `node` in `T`.
pub(super) fn requests<T: Message + Default + 'static>(
    body: Body,
    node_field: u32,
) -> Streaming<T> {
    let message = PhantomData;
    let decoder = RequestDecoder {
        node_field,
        message,
    };
    Streaming::new_request(decoder, body, None, Some(REQUEST_BYTES_MAX))
}

/// The response with these messages. It ends with the first error.
pub(super) fn responses<T: Message + 'static>(
    messages: impl Stream<Item = Result<T, Status>> + Send + 'static,
) -> Response<Body> {
    let frames = stream::unfold(Some(messages.boxed()), |messages| async move {
        let mut messages = messages?;
        Some(match messages.next().await {
            Some(Ok(message)) => (Frame::data(convert::frame(&message)), Some(messages)),
            Some(Err(status)) => (Frame::trailers(trailers(Err(status))), None),
            None => (Frame::trailers(trailers(Ok(()))), None),
        })
    });
    response(StreamBody::new(frames.map(Ok)))
}

impl<T: Message + Default> Decoder for RequestDecoder<T> {
    type Item = T;
    type Error = Status;

    fn decode(&mut self, received: &mut DecodeBuf<'_>) -> Result<Option<T>, Status> {
        let message = received.copy_to_bytes(received.remaining());
        decode(message, self.node_field).map(Some)
    }
}

fn decode<T: Message + Default>(message: Bytes, node_field: u32) -> Result<T, Status> {
    let invalid = |error: prost::DecodeError| Status::invalid_argument(error.to_string());
    let (mut rest, mut node_bytes) = (&message[..], 0);
    while !rest.is_empty() {
        let before = rest.len();
        let (number, wire_type) = decode_key(&mut rest).map_err(invalid)?;
        skip_field(wire_type, number, &mut rest, DecodeContext::default()).map_err(invalid)?;
        if number == node_field {
            node_bytes += before - rest.len();
        }
    }
    if node_bytes > NODE_BYTES_MAX {
        return Err(Status::resource_exhausted(format!(
            "the node has {node_bytes} bytes, and may have {NODE_BYTES_MAX}; remove metadata from the bootstrap"
        )));
    }
    T::decode(message).map_err(invalid)
}

#[cfg(test)]
mod tests {
    use trimtab_proto::xds::discovery::v3::{DiscoveryRequest, Node};

    use super::*;

    #[test]
    fn large_node_is_refused_also_in_several_parts() {
        let request = DiscoveryRequest {
            node: Some(Node {
                id: "x".repeat(NODE_BYTES_MAX / 2),
                ..Node::default()
            }),
            resource_names: vec!["x".repeat(NODE_BYTES_MAX)],
            ..DiscoveryRequest::default()
        };
        let times =
            |count| decode::<DiscoveryRequest>(request.encode_to_vec().repeat(count).into(), 2);
        assert_eq!(times(1).expect("small"), request);
        let refused = times(2).expect_err("too large");
        assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
    }
}
