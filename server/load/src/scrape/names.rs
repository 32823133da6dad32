//! The names that exporters give to the metrics. A new exporter is a row here, and a file in
//! `server/load/tests/scrapes/`.

use self::Metric::{Compiler, Cpu, Files, Memory, Outgoing, StartTime, Threads};
use self::Peer::{Grpc, Http, Redis, Sql};

/// The series of the calls that an instance serves.
#[derive(Debug)]
pub struct RequestSeries {
    /// The counter of the calls.
    pub count: &'static str,
    /// The sum of the calls' latencies. It is in seconds, unless the name of the series has another
    /// unit.
    pub sum: &'static str,
}

/// A series that gives the value of a [`Metric`].
#[derive(Debug)]
pub(super) struct MetricSeries {
    pub(super) name: &'static str,
    pub(super) metric: Metric,
    /// Converts a value of the series to the unit of the metric, such as 1e-3 from milliseconds to
    /// seconds.
    pub(super) factor: f64,
}

/// A number other than the served calls.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Metric {
    /// The CPU time of the process, in seconds.
    Cpu,
    /// The time for which a JVM has compiled, in seconds. It is elapsed time, and no part of `Cpu`.
    Compiler,
    /// The calls that the instance has made.
    Outgoing(Peer),
    /// The calls that the instance has made and that have failed.
    Failed(Peer),
    /// The counter with this index in the plan.
    Named(usize),
    /// The start of the process, in seconds since 1970.
    StartTime,
    /// Open files.
    Files,
    /// Threads or goroutines.
    Threads,
    /// Resident memory, in bytes.
    Memory,
}

/// The kind of an outgoing call.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
#[allow(missing_docs, reason = "the names say it")]
pub enum Peer {
    Http,
    Grpc,
    Redis,
    Sql,
}

/// The known series of served calls. For each protocol, only the first row that has calls is used,
/// because an instance can count one call in several of these series.
#[rustfmt::skip]
pub(super) static REQUEST_SERIES: [RequestSeries; 13] = [
    // Spring Boot
    served("http_server_requests_seconds_count", "http_server_requests_seconds_sum"),
    // OpenTelemetry for HTTP; the same for Node.js
    served("http_server_request_duration_seconds_count", "http_server_request_duration_seconds_sum"),
    served("http_server_request_duration_count", "http_server_request_duration_sum"),
    // OpenTelemetry's older name, which is the default in Python
    served("http_server_duration_milliseconds_count", "http_server_duration_milliseconds_sum"),
    // prometheus-flask-exporter; django-prometheus; aiohttp-prometheus-exporter; tornado-prometheus
    served("flask_http_request_duration_seconds_count", "flask_http_request_duration_seconds_sum"),
    served("django_http_responses_total_by_status_view_method_total", "django_http_requests_latency_seconds_by_view_method_sum"),
    served("aiohttp_request_duration_seconds_count", "aiohttp_request_duration_seconds_sum"),
    served("tornado_http_requests_total", "tornado_http_request_duration_seconds_sum"),
    // gRPC's own plugin; otelgrpc; go-grpc-prometheus
    served("grpc_server_call_duration_seconds_count", "grpc_server_call_duration_seconds_sum"),
    served("rpc_server_call_duration_seconds_count", "rpc_server_call_duration_seconds_sum"),
    served("grpc_server_handled_total", "grpc_server_handling_seconds_sum"),
    // FastAPI's instrumentator and promhttp; express-prom-bundle and prometheus-net
    served("http_requests_total", "http_request_duration_seconds_sum"),
    served("http_request_duration_seconds_count", "http_request_duration_seconds_sum"),
];

/// The series of all other metrics. If an instance has several series of one metric, the largest
/// value is used and not the sum, because the series can count the same calls.
#[rustfmt::skip]
pub(super) static METRICS: &[MetricSeries] = &[
    series("process_cpu_seconds_total", Cpu, 1.0),
    series("process_cpu_time_ns_total", Cpu, 1e-9),
    series("jvm_compilation_time_ms_total", Compiler, 1e-3),
    series("process_start_time_seconds", StartTime, 1.0),
    series("process_open_fds", Files, 1.0),
    series("process_files_open_files", Files, 1.0),
    series("go_goroutines", Threads, 1.0),
    series("jvm_threads_live_threads", Threads, 1.0),
    series("process_resident_memory_bytes", Memory, 1.0),
    series("http_client_requests_seconds_count", Outgoing(Http), 1.0),
    series("http_client_request_duration_seconds_count", Outgoing(Http), 1.0),
    series("http_client_request_duration_count", Outgoing(Http), 1.0),
    series("http_client_duration_milliseconds_count", Outgoing(Http), 1.0),
    series("grpc_client_attempt_duration_seconds_count", Outgoing(Grpc), 1.0),
    series("lettuce_seconds_count", Outgoing(Redis), 1.0),
    // HikariCP counts borrowed connections, not queries.
    series("hikaricp_connections_usage_seconds_count", Outgoing(Sql), 1.0),
];

/// The names that exporters give to the labels of a call. From each list, the first label that a
/// series has is used.
pub(super) const ROUTE: &[&str] = &[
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
pub(super) const HTTP_METHOD: &[&str] = &["method", "http_request_method", "http_method"];
pub(super) const GRPC_METHOD: &[&str] = &["grpc_method", "rpc_method"];
pub(super) const STATUS: &[&str] = &[
    "status",
    "http_response_status_code",
    "http_status_code",
    "code",
    "status_code",
    "grpc_status",
    "grpc_code",
    "rpc_response_status_code",
];

const fn served(count: &'static str, sum: &'static str) -> RequestSeries {
    RequestSeries { count, sum }
}

const fn series(name: &'static str, metric: Metric, factor: f64) -> MetricSeries {
    MetricSeries {
        name,
        metric,
        factor,
    }
}

impl RequestSeries {
    pub(super) fn is_grpc(&self) -> bool {
        self.count.contains("rpc_")
    }

    /// The unit of `sum`, in microseconds.
    pub(super) fn unit_micros(&self) -> f64 {
        if self.sum.contains("_milliseconds") {
            1e3
        } else {
            1e6
        }
    }

    /// Whether both series belong to one histogram, and so have the same labels.
    pub(super) fn has_latency_by_status(&self) -> bool {
        self.count.ends_with("_count")
    }
}

impl Metric {
    /// The metrics that a leak raises.
    pub const GAUGES: [Metric; 3] = [Files, Threads, Memory];

    /// Whether the metric is a counter, whose value only grows.
    pub fn is_counter(self) -> bool {
        self != StartTime && !Metric::GAUGES.contains(&self)
    }

    /// The names of the series that give this metric.
    pub fn series(self) -> impl Iterator<Item = &'static str> {
        METRICS
            .iter()
            .filter(move |series| series.metric == self)
            .map(|series| series.name)
    }

    /// The name of the metric in messages. Failed calls have the same name as all outgoing calls of
    /// their kind.
    pub fn noun(self) -> &'static str {
        match self {
            Cpu => "CPU time",
            Compiler => "compile time",
            Outgoing(peer) | Metric::Failed(peer) => match peer {
                Http => "outgoing HTTP calls",
                Grpc => "outgoing gRPC calls",
                Redis => "Redis calls",
                Sql => "SQL connections",
            },
            Metric::Named(_) => "counter",
            StartTime => "start time",
            Files => "open files",
            Threads => "threads",
            Memory => "memory",
        }
    }
}

impl Peer {
    /// All kinds.
    pub const ALL: [Peer; 4] = [Http, Grpc, Redis, Sql];
}
