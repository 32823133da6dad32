//! Makes Envoy report client errors (pure).
//!
//! Envoy reports each response but 5xx as a success. It also reports the sum of a metric that
//! responses have in an ORCA header. A filter of the cluster sets that header from the status,
//! before the router reads it. The route removes the header again.

use prost::Message;
use trimtab_proto::xds::load_stats::v3::UpstreamLocalityStats;
use trimtab_proto::xds::v1::header_mutation::Action;
use trimtab_proto::xds::v1::{
    Filter, HeaderAppendAction, HeaderMutation, HeaderMutationFilter, HeaderValue,
    HeaderValueOption, Mutations,
};

pub(super) const HEADER: &str = "endpoint-load-metrics";

/// If an instance sets this header, Envoy reads it in place of [`HEADER`].
const BINARY_HEADER: &str = "endpoint-load-metrics-bin";

/// 1 for a client error, otherwise 0. With a header in each response, Envoy ignores the metrics in
/// the trailers of an instance.
pub(super) const METRIC: &str = "named_metrics.client_error";

/// A CEL expression for the responses that blame the request, and that Envoy counts as successes.
///
/// It differs from the table of the client crate where Envoy decides otherwise. UNIMPLEMENTED is a
/// failure, and so is a 4xx without a status for a gRPC call. RESOURCE_EXHAUSTED and 429 are not.
const IS_CLIENT_ERROR: &str = "response.headers[':status'] < '500' && (\
    'grpc-status' in response.headers \
    ? response.headers['grpc-status'] in ['1','3','5','6','7','8','9','10','11','16'] \
    : response.headers[':status'] >= '400' && !('content-type' in request.headers && (\
    request.headers['content-type'] == 'application/grpc' || \
    request.headers['content-type'].startsWith('application/grpc+'))))";

const HEADER_MUTATION: &str =
    "type.googleapis.com/envoy.extensions.filters.http.header_mutation.v3.HeaderMutation";
const UPSTREAM_CODEC: &str =
    "type.googleapis.com/envoy.extensions.filters.http.upstream_codec.v3.UpstreamCodec";

/// The HTTP filters of a cluster.
pub(super) fn filters() -> Vec<Filter> {
    let set = HeaderValueOption {
        header: Some(HeaderValue {
            key: HEADER.to_owned(),
            value: format!("TEXT {METRIC}=%CEL(({IS_CLIENT_ERROR}) ? 1 : 0)%"),
        }),
        append_action: HeaderAppendAction::OverwriteIfExistsOrAdd.into(),
    };
    let actions = [
        Action::Remove(BINARY_HEADER.to_owned()),
        Action::Append(set),
    ];
    let mutations = actions.map(|action| HeaderMutation {
        action: Some(action),
    });
    let mutation = HeaderMutationFilter {
        mutations: Some(Mutations {
            response_mutations: mutations.into(),
        }),
    };
    let filter = |name: &str, type_url: &str, value| Filter {
        name: name.to_owned(),
        typed_config: Some(prost_types::Any {
            type_url: type_url.to_owned(),
            value,
        }),
    };
    vec![
        filter("client-errors", HEADER_MUTATION, mutation.encode_to_vec()),
        // Envoy requires it as the last filter.
        filter("codec", UPSTREAM_CODEC, Vec::new()),
    ]
}

/// The client errors among the successes of one locality.
pub(super) fn count(stats: &UpstreamLocalityStats) -> u64 {
    let mut metrics = stats.load_metric_stats.iter();
    let metric = metrics.find(|metric| metric.metric_name == METRIC);
    // The cast saturates, and makes NaN 0.
    let count = metric.map_or(0, |metric| metric.total_metric_value as u64);
    count.min(stats.total_successful_requests)
}

#[cfg(test)]
mod tests {
    use trimtab_proto::xds::load_stats::v3::EndpointLoadMetricStats;

    use super::*;

    #[test]
    fn only_successes_count_as_client_errors() {
        for (name, value, expected) in [
            (METRIC, 3.0, 3),
            (METRIC, f64::INFINITY, 10),
            (METRIC, -1.0, 0),
            (METRIC, f64::NAN, 0),
            ("named_metrics.queue", 3.0, 0),
        ] {
            let stats = UpstreamLocalityStats {
                total_successful_requests: 10,
                total_error_requests: 5,
                load_metric_stats: vec![EndpointLoadMetricStats {
                    metric_name: name.to_owned(),
                    total_metric_value: value,
                }],
                ..UpstreamLocalityStats::default()
            };
            assert_eq!(count(&stats), expected, "{name} {value}");
        }
    }
}
