//! Request decoding and response encoding for xDS streams.
//!
//! This replaces the generated services, which decode an unbounded number of fields and keep a
//! per-stream buffer as large as the largest response.

use futures_util::{Stream, StreamExt, stream};
use http::Response;
use http_body::Frame;
use http_body_util::StreamBody;
use prost::Message;
use tonic::body::Body;
use tonic::{Status, Streaming};
use trimtab_proto::xds::discovery::v3::DiscoveryRequest;
use trimtab_proto::xds::load_stats::v3::LoadStatsRequest;
use trimtab_proto::xds::v1::ExportMetricsServiceRequest;

use crate::api::grpc::encoded_messages::{response, trailers};
use crate::convert;
use crate::net::admission::decoded_size::{CheckedDecoder, Shape};
use crate::net::admission::limits::REQUEST_BYTES_MAX;

const fn shape(field_bytes: usize, nested: &'static [(u32, &'static Shape)]) -> Shape {
    Shape {
        field_bytes,
        nested,
    }
}

static DISCOVERY_REQUEST: Shape = shape(32, &[(2, &NODE)]);
static LOAD_STATS_REQUEST: Shape = shape(56, &[(1, &NODE), (2, &CLUSTER_STATS)]);
static CLUSTER_STATS: Shape = shape(128, &[]);
static NODE: Shape = shape(32, &[(3, &STRUCT)]);

static EXPORT: Shape = shape(32, &[(1, &shape(32, &[(2, &shape(96, &[(2, &METRIC)]))]))]);
static METRIC: Shape = shape(32, &[(7, &POINTS), (9, &POINTS)]);
static POINTS: Shape = shape(64, &[(1, &shape(32, &[]))]);

// Shapes for `google.protobuf.Struct`. Each decoded map uses about a kilobyte.
static STRUCT: Shape = shape(1_024, &[(1, &ENTRY)]);
static ENTRY: Shape = shape(512, &[(2, &VALUE)]);
static VALUE: Shape = shape(512, &[(5, &STRUCT), (6, &LIST)]);
static LIST: Shape = shape(512, &[(1, &VALUE)]);

pub(super) fn discovery_requests(body: Body) -> Streaming<DiscoveryRequest> {
    let decoder = CheckedDecoder::new(&DISCOVERY_REQUEST);
    Streaming::new_request(decoder, body, None, Some(REQUEST_BYTES_MAX))
}

pub(super) fn load_reports(body: Body) -> Streaming<LoadStatsRequest> {
    let decoder = CheckedDecoder::new(&LOAD_STATS_REQUEST);
    Streaming::new_request(decoder, body, None, Some(REQUEST_BYTES_MAX))
}

pub(super) fn exports(body: Body) -> Streaming<ExportMetricsServiceRequest> {
    Streaming::new_request(
        CheckedDecoder::new(&EXPORT),
        body,
        None,
        Some(REQUEST_BYTES_MAX),
    )
}

/// Builds a streaming gRPC response from `messages`, ending at the first error.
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

#[cfg(test)]
mod tests {
    use http_body_util::Full;
    use prost_types::value::Kind;
    use prost_types::{ListValue, Struct, Value};
    use tonic::Code;
    use trimtab_proto::xds::discovery::v3::Node;

    use super::*;
    use crate::adapters::xds::names::SERVICES_MAX;

    fn with_key(kind: Kind) -> Struct {
        let fields = [("k".to_owned(), Value { kind: Some(kind) })].into();
        Struct { fields }
    }

    /// Decodes a discovery request and a load report whose node metadata holds `count` copies of
    /// `kind`. Returns each one's error code, if any.
    async fn codes(kind: Kind, count: usize) -> [Option<Code>; 2] {
        let values = vec![Value { kind: Some(kind) }; count];
        let node = Some(Node {
            metadata: Some(with_key(Kind::ListValue(ListValue { values }))),
            ..Node::default()
        });
        let discovery = convert::frame(&DiscoveryRequest {
            node: node.clone(),
            ..DiscoveryRequest::default()
        });
        let cluster_stats = Vec::new();
        let report = convert::frame(&LoadStatsRequest {
            node,
            cluster_stats,
        });
        let body = |frame| Body::new(Full::new(frame));
        let errors = [
            discovery_requests(body(discovery)).message().await.err(),
            load_reports(body(report)).message().await.err(),
        ];
        errors.map(|error| Some(error?.code()))
    }

    #[tokio::test]
    async fn node_metadata_allows_full_service_list_but_rejects_excessive_maps() {
        let name = Kind::StringValue("x".repeat(63));
        assert_eq!(codes(name.clone(), SERVICES_MAX).await, [None; 2]);
        let maps = codes(Kind::StructValue(with_key(name)), 5_000).await;
        assert_eq!(maps, [Some(Code::ResourceExhausted); 2]);
    }
}
