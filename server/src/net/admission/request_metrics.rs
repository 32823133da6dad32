//! Request count and latency metrics. Latency is measured up to the response headers.

use std::fmt::{self, Write as _};
use std::time::Duration;

use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue, LabelValueEncoder};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use tonic::Code;

use crate::latency_histogram;
use crate::net::admission::methods::{Api, Method};

#[derive(Debug)]
pub(crate) struct RequestMetrics {
    counts: Family<CountLabels, Counter>,
    durations: Family<DurationLabels, Histogram>,
}

#[derive(Clone, Debug, EncodeLabelSet, Eq, Hash, PartialEq)]
struct DurationLabels {
    method: MethodLabel,
}

#[derive(Clone, Debug, EncodeLabelSet, Eq, Hash, PartialEq)]
struct CountLabels {
    method: MethodLabel,
    code: CodeLabel,
}

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
struct MethodLabel {
    /// The HTTP method followed by a space, or empty for gRPC.
    verb: &'static str,
    path: &'static str,
}

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
struct CodeLabel(Code);

impl Default for RequestMetrics {
    fn default() -> RequestMetrics {
        RequestMetrics {
            counts: Family::default(),
            durations: Family::new_with_constructor(latency_histogram::new),
        }
    }
}

impl RequestMetrics {
    pub(super) fn record(&self, method: &Method, code: Code, duration: Duration) {
        let verb = match method.api {
            Api::Grpc => "",
            Api::Get => "GET ",
            Api::Post => "POST ",
            Api::Put => "PUT ",
            Api::Delete => "DELETE ",
        };
        let method = MethodLabel {
            verb,
            path: method.path,
        };
        let code = CodeLabel(code);

        self.counts
            .get_or_create(&CountLabels { method, code })
            .inc();
        let durations = self.durations.get_or_create(&DurationLabels { method });
        durations.observe(duration.as_secs_f64());
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        let help = "Total number of requests, by method and gRPC status code. Streams are counted when \
             they open";
        registry.register("requests", help, self.counts.clone());
        let help = "Time from receiving a request to sending its response headers";
        registry.register("request_duration_seconds", help, self.durations.clone());
    }
}

impl EncodeLabelValue for MethodLabel {
    fn encode(&self, encoder: &mut LabelValueEncoder<'_>) -> fmt::Result {
        write!(encoder, "{}{}", self.verb, self.path)
    }
}

impl EncodeLabelValue for CodeLabel {
    fn encode(&self, encoder: &mut LabelValueEncoder<'_>) -> fmt::Result {
        write!(encoder, "{:?}", self.0)
    }
}
