//! Metric and label names used by common exporters.
//!
//! To support another exporter, add its names here and a sample to `server/load/tests/scrapes/`.

use self::Metric::{Compiler, Cpu, Files, Memory, Outgoing, StartTime, Threads};
use self::Peer::{Grpc, Http, Redis, Sql};

/// A pair of series that describes the requests an instance serves.
#[derive(Debug)]
pub struct RequestSeries {
    /// Name of the request counter.
    pub count: &'static str,
    /// Name of the latency sum, which is in seconds unless the name specifies another unit.
    pub sum: &'static str,
}

/// A series that supplies a [`Metric`].
#[derive(Debug)]
pub(super) struct MetricSeries {
    pub(super) name: &'static str,
    pub(super) metric: Metric,
    /// Unit conversion factor, such as 1e-3 for milliseconds to seconds.
    pub(super) factor: f64,
}

/// An instance metric other than served requests.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Metric {
    /// Process CPU time, in seconds.
    Cpu,
    /// JVM compilation time, in seconds. This is elapsed time rather than a portion of `Cpu`.
    Compiler,
    /// Outgoing requests.
    Outgoing(Peer),
    /// Failed outgoing requests.
    Failed(Peer),
    /// Process start time, in seconds since the Unix epoch.
    StartTime,
    /// Open files.
    Files,
    /// Threads or goroutines.
    Threads,
    /// Resident memory, in bytes.
    Memory,
}

/// The protocol of an outgoing request.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
#[allow(missing_docs, reason = "the variants are self-explanatory")]
pub enum Peer {
    Http,
    Grpc,
    Redis,
    Sql,
}

/// Recognized request series, in order of preference.
///
/// An instance may count the same request in several series. For each protocol, the parser only
/// uses the first series that has traffic.
#[rustfmt::skip]
pub(super) static REQUEST_SERIES: [RequestSeries; 13] = [
    // Spring Boot
    request_series("http_server_requests_seconds_count", "http_server_requests_seconds_sum"),
    // OpenTelemetry HTTP, and its Node.js variant
    request_series("http_server_request_duration_seconds_count", "http_server_request_duration_seconds_sum"),
    request_series("http_server_request_duration_count", "http_server_request_duration_sum"),
    // OpenTelemetry's older name, which is the default in Python
    request_series("http_server_duration_milliseconds_count", "http_server_duration_milliseconds_sum"),
    // prometheus-flask-exporter; django-prometheus; aiohttp-prometheus-exporter; tornado-prometheus
    request_series("flask_http_request_duration_seconds_count", "flask_http_request_duration_seconds_sum"),
    request_series("django_http_responses_total_by_status_view_method_total", "django_http_requests_latency_seconds_by_view_method_sum"),
    request_series("aiohttp_request_duration_seconds_count", "aiohttp_request_duration_seconds_sum"),
    request_series("tornado_http_requests_total", "tornado_http_request_duration_seconds_sum"),
    // gRPC's own plugin; otelgrpc; go-grpc-prometheus
    request_series("grpc_server_call_duration_seconds_count", "grpc_server_call_duration_seconds_sum"),
    request_series("rpc_server_call_duration_seconds_count", "rpc_server_call_duration_seconds_sum"),
    request_series("grpc_server_handled_total", "grpc_server_handling_seconds_sum"),
    // FastAPI's instrumentator and promhttp; express-prom-bundle and prometheus-net
    request_series("http_requests_total", "http_request_duration_seconds_sum"),
    request_series("http_request_duration_seconds_count", "http_request_duration_seconds_sum"),
];

/// Recognized series for all other metrics.
///
/// Series for the same metric may overlap, so the largest value is used rather than their sum.
#[rustfmt::skip]
pub(super) static METRIC_SERIES: &[MetricSeries] = &[
    metric_series("process_cpu_seconds_total", Cpu, 1.0),
    metric_series("process_cpu_time_ns_total", Cpu, 1e-9),
    metric_series("jvm_compilation_time_ms_total", Compiler, 1e-3),
    metric_series("process_start_time_seconds", StartTime, 1.0),
    metric_series("process_open_fds", Files, 1.0),
    metric_series("process_files_open_files", Files, 1.0),
    metric_series("go_goroutines", Threads, 1.0),
    metric_series("jvm_threads_live_threads", Threads, 1.0),
    metric_series("process_resident_memory_bytes", Memory, 1.0),
    metric_series("http_client_requests_seconds_count", Outgoing(Http), 1.0),
    metric_series("http_client_request_duration_seconds_count", Outgoing(Http), 1.0),
    metric_series("http_client_request_duration_count", Outgoing(Http), 1.0),
    metric_series("http_client_duration_milliseconds_count", Outgoing(Http), 1.0),
    metric_series("grpc_client_attempt_duration_seconds_count", Outgoing(Grpc), 1.0),
    metric_series("lettuce_seconds_count", Outgoing(Redis), 1.0),
    // HikariCP counts borrowed connections, not queries.
    metric_series("hikaricp_connections_usage_seconds_count", Outgoing(Sql), 1.0),
];

/// Label names for a request's route. In this list and those below, the first label present wins.
pub(super) const ROUTE_LABELS: &[&str] = &[
    "uri",
    "http_route",
    "route",
    "handler",
    "path",
    "endpoint",
    "http_target",
    "url_rule",
    "path_template",
    "view",
];
pub(super) const HTTP_METHOD_LABELS: &[&str] = &["method", "http_request_method", "http_method"];
pub(super) const GRPC_METHOD_LABELS: &[&str] = &["grpc_method", "rpc_method"];
pub(super) const STATUS_LABELS: &[&str] = &[
    "status",
    "http_response_status_code",
    "http_status_code",
    "code",
    "status_code",
    "grpc_status",
    "grpc_code",
    "rpc_response_status_code",
];

const fn request_series(count: &'static str, sum: &'static str) -> RequestSeries {
    RequestSeries { count, sum }
}

const fn metric_series(name: &'static str, metric: Metric, factor: f64) -> MetricSeries {
    MetricSeries {
        name,
        metric,
        factor,
    }
}

impl RequestSeries {
    /// Returns whether the series counts RPCs. Exporters prefix those with `grpc_` or `rpc_`.
    pub(super) fn is_grpc(&self) -> bool {
        self.count.contains("rpc_")
    }

    /// Returns the number of microseconds per unit of `sum`.
    pub(super) fn unit_micros(&self) -> f64 {
        if self.sum.contains("_milliseconds") {
            1e3
        } else {
            1e6
        }
    }

    /// Returns whether both series belong to one histogram, and therefore share their labels.
    pub(super) fn has_latency_by_status(&self) -> bool {
        self.count.ends_with("_count")
    }
}

impl Metric {
    /// Gauges that can reveal a resource leak.
    pub const GAUGES: [Metric; 3] = [Files, Threads, Memory];

    /// Returns whether the metric is a monotonic counter.
    pub fn is_counter(self) -> bool {
        self != StartTime && !Metric::GAUGES.contains(&self)
    }

    /// Returns the names of the series that supply this metric.
    pub fn series(self) -> impl Iterator<Item = &'static str> {
        METRIC_SERIES
            .iter()
            .filter(move |series| series.metric == self)
            .map(|series| series.name)
    }

    /// Returns the metric's display name. `Failed` uses the same name as `Outgoing`.
    pub fn noun(self) -> &'static str {
        match self {
            Cpu => "CPU time",
            Compiler => "compile time",
            Outgoing(peer) | Metric::Failed(peer) => match peer {
                Http => "outgoing HTTP requests",
                Grpc => "outgoing gRPC requests",
                Redis => "Redis commands",
                Sql => "SQL connections",
            },
            StartTime => "start time",
            Files => "open files",
            Threads => "threads",
            Memory => "memory",
        }
    }
}

impl Peer {
    /// All protocols.
    pub const ALL: [Peer; 4] = [Http, Grpc, Redis, Sql];
}
