//! Request decoding and response encoding for xDS streams.
//!
//! This replaces the generated services, which decode an unbounded number of fields and keep a
//! per-stream buffer as large as the largest response.
//!
//! To reject oversized requests before decoding them, we estimate their memory use from the
//! [`Shape`]s below. Each describes one message type: roughly how many bytes a decoded field takes,
//! and which field numbers hold nested messages that must be counted too.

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

/// Estimated decoded size of a field that holds a scalar, a string or a small message.
const SMALL_FIELD_BYTES: usize = 32;

// Discovery requests and load reports.

static DISCOVERY_REQUEST: Shape = Shape {
    field_bytes: SMALL_FIELD_BYTES,
    nested: &[
        (2, &NODE), // node
    ],
};

static LOAD_STATS_REQUEST: Shape = Shape {
    field_bytes: 56,
    nested: &[
        (1, &NODE),          // node
        (2, &CLUSTER_STATS), // cluster_stats
    ],
};

static CLUSTER_STATS: Shape = Shape {
    field_bytes: 128,
    nested: &[],
};

static NODE: Shape = Shape {
    field_bytes: SMALL_FIELD_BYTES,
    nested: &[
        (3, &STRUCT), // metadata
    ],
};

// OTLP metric exports.

static EXPORT_METRICS_REQUEST: Shape = Shape {
    field_bytes: SMALL_FIELD_BYTES,
    nested: &[
        (1, &RESOURCE_METRICS), // resource_metrics
    ],
};

static RESOURCE_METRICS: Shape = Shape {
    field_bytes: SMALL_FIELD_BYTES,
    nested: &[
        (2, &LIBRARY_METRICS), // instrumentation_library_metrics
    ],
};

static LIBRARY_METRICS: Shape = Shape {
    field_bytes: 96,
    nested: &[
        (2, &METRIC), // metrics
    ],
};

static METRIC: Shape = Shape {
    field_bytes: SMALL_FIELD_BYTES,
    nested: &[
        (7, &METRIC_DATA), // sum
        (9, &METRIC_DATA), // histogram
    ],
};

static METRIC_DATA: Shape = Shape {
    field_bytes: 64,
    nested: &[
        (1, &DATA_POINT), // data_points
    ],
};

static DATA_POINT: Shape = Shape {
    field_bytes: SMALL_FIELD_BYTES,
    nested: &[],
};

// `google.protobuf.Struct`. The estimates are high because each decoded map uses about a kilobyte.

static STRUCT: Shape = Shape {
    field_bytes: 1_024,
    nested: &[
        (1, &STRUCT_ENTRY), // fields
    ],
};

static STRUCT_ENTRY: Shape = Shape {
    field_bytes: 512,
    nested: &[
        (2, &VALUE), // value
    ],
};

static VALUE: Shape = Shape {
    field_bytes: 512,
    nested: &[
        (5, &STRUCT),     // struct_value
        (6, &LIST_VALUE), // list_value
    ],
};

static LIST_VALUE: Shape = Shape {
    field_bytes: 512,
    nested: &[
        (1, &VALUE), // values
    ],
};

pub(super) fn decode_discovery_requests(body: Body) -> Streaming<DiscoveryRequest> {
    let decoder = CheckedDecoder::new(&DISCOVERY_REQUEST);
    Streaming::new_request(decoder, body, None, Some(REQUEST_BYTES_MAX))
}

pub(super) fn decode_load_reports(body: Body) -> Streaming<LoadStatsRequest> {
    let decoder = CheckedDecoder::new(&LOAD_STATS_REQUEST);
    Streaming::new_request(decoder, body, None, Some(REQUEST_BYTES_MAX))
}

pub(super) fn decode_metric_exports(body: Body) -> Streaming<ExportMetricsServiceRequest> {
    let decoder = CheckedDecoder::new(&EXPORT_METRICS_REQUEST);
    Streaming::new_request(decoder, body, None, Some(REQUEST_BYTES_MAX))
}

/// Builds a streaming gRPC response from `messages`, ending at the first error.
pub(super) fn encode_responses<T: Message + 'static>(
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
    async fn decode_error_codes(kind: Kind, count: usize) -> [Option<Code>; 2] {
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
            decode_discovery_requests(body(discovery))
                .message()
                .await
                .err(),
            decode_load_reports(body(report)).message().await.err(),
        ];
        errors.map(|error| Some(error?.code()))
    }

    #[tokio::test]
    async fn node_metadata_allows_full_service_list_but_rejects_excessive_maps() {
        let name = Kind::StringValue("x".repeat(63));
        assert_eq!(
            decode_error_codes(name.clone(), SERVICES_MAX).await,
            [None; 2]
        );
        let maps = decode_error_codes(Kind::StructValue(with_key(name)), 5_000).await;
        assert_eq!(maps, [Some(Code::ResourceExhausted); 2]);
    }
}
