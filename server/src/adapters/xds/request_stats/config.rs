//! Generates the Envoy configuration that collects and exports request statistics.
//!
//! One tag is cheaper than several, so each series packs its dimensions into a single tag:
//! `METHOD#SET|INSTANCE|EXTRA|CODE|FLAGS|GRPC|GROUP|CLUSTER`. Unused fields are left empty.
//!
//! Lua and CEL each add about a third to the cost of a request. Successful requests normally avoid
//! both and only update one histogram. Routes enable the Lua filter when more detail is needed.

use serde_json::{Value, json};
use trimtab_proto::latency::BOUNDS_US;

use crate::adapters::xds::edge_config::EdgeConfig;
use crate::callers::reports::hang_limits::LIMITS_SECONDS;

/// The name of the Lua filter.
pub(in crate::adapters::xds) const FILTER: &str = "trimtab.requests";

/// Buckets for how long a request waited before it was canceled, in milliseconds. Durations are
/// rounded down.
const CANCEL_WAITS_MS: [u64; 10] = [
    100, 200, 400, 900, 1_900, 5_000, 9_000, 19_000, 30_000, 120_000,
];

/// Allowance for Envoy's timers, which can fire early.
const TIMER_SLACK_MS: u64 = 100;

const METHOD_AND_SET: &str = "%DYNAMIC_METADATA(trimtab:method)%";
const INSTANCE: &str = "%CEL(upstream.locality.sub_zone)%";

/// Format string for the `CODE|FLAGS|GRPC` fields.
///
/// Envoy synthesizes a gRPC status for responses that lack one. To tell real statuses from
/// synthesized ones, `GRPC` surrounds the status number with two hints:
///
/// - Before the number: `=`, if the Lua filter saw a gRPC response.
/// - After the number: `=`, then the first digit of the status that the instance sent, if any.
const STATUS: &str = "%RESPONSE_CODE%|%RESPONSE_FLAGS%|%DYNAMIC_METADATA(trimtab:grpc)%\
                      %GRPC_STATUS_NUMBER%=%RESP(grpc-status):1%%TRAILER(grpc-status):1%";

/// Format string for the `GROUP|CLUSTER` fields. Each endpoint's hostname is set to its group name.
const TARGET: &str = "%UPSTREAM_HOST_NAME%|%UPSTREAM_CLUSTER_RAW%";

/// Format string that expands to `0` once the whole request has been sent upstream, and is empty
/// until then.
///
/// A partially sent request never counts as hanging, because it may just be a slow upload.
const IS_SENT: &str = "%COMMON_DURATION(US_TX_END:US_TX_END:ms)%";

/// Maximum number of series per logger, beyond which new series are dropped.
///
/// Paths are caller-controlled and could exhaust this limit, so per-method series use a separate
/// logger.
const SERIES_MAX: u32 = 50_000;

/// Maximum number of data points per export. A histogram point is about a kilobyte, and replicas
/// accept exports of up to 4 MiB.
const POINTS_PER_EXPORT_MAX: u32 = 2_500;

/// Header in which an Envoy names its own release when exporting statistics. It's needed because
/// exports carry no node metadata.
pub(in crate::adapters::xds) const PART_OF_HEADER: &str = "trimtab-part-of";

/// The `PART_OF_HEADER` value for a gateway, which proxies traffic from many releases.
pub const GATEWAY: &str = "*";

/// Gateways report the source Pod for 1 in this many successful requests. Unsuccessful requests are
/// always reported.
pub(super) const ORIGIN_SAMPLE_ONE_IN: u64 = 10;

/// Builds an Envoy extension config. `kind` is the type name without the `envoy.extensions.`
/// prefix.
pub fn extension(name: &str, kind: &str, mut config: Value) -> Value {
    config["@type"] = json!(format!("type.googleapis.com/envoy.extensions.{kind}"));
    json!({ "name": name, "typed_config": config })
}

/// Returns the bootstrap fields that export statistics to the replicas in `cluster`.
///
/// `part_of` has the same meaning as in `trimtab.v1.Hello`.
pub fn bootstrap_fields(cluster: &str, part_of: Option<&str>) -> [(&'static str, Value); 4] {
    let trimtab_stats = json!({ "prefix": "trimtab." });
    let name = extension(
        "name",
        "matching.common_inputs.stats.v3.StatFullNameMatchInput",
        json!({}),
    );
    let drop = extension(
        "drop",
        "stat_sinks.open_telemetry.v3.SinkConfig.DropAction",
        json!({}),
    );

    // Only retry connection failures. Resending an export that may have arrived could double-count
    // it.
    let retry = json!({ "retry_on": "connect-failure", "num_retries": 2 });
    let headers: Vec<Value> = part_of
        .into_iter()
        .map(|release| json!({ "key": PART_OF_HEADER, "value": release }))
        .collect();
    let sink = json!({
        "grpc_service": {
            "envoy_grpc": { "cluster_name": cluster },
            "retry_policy": retry,
            "initial_metadata": headers,
        },
        "report_counters_as_deltas": true,
        "report_histograms_as_deltas": true,
        "max_data_points_per_request": POINTS_PER_EXPORT_MAX,
        "custom_metric_conversions": { "matcher_list": { "matchers": [{
            "predicate": {
                "not_matcher": { "single_predicate": { "input": name, "value_match": trimtab_stats } },
            },
            "on_match": { "action": drop },
        }] } },
    });
    let sink = extension("trimtab", "stat_sinks.open_telemetry.v3.SinkConfig", sink);

    let buckets = json!({ "match": trimtab_stats, "buckets": BOUNDS_US[..] });
    [
        ("stats_flush_interval", json!("1s")),
        ("stats_eviction_interval", json!("60s")),
        (
            "stats_config",
            json!({ "histogram_bucket_settings": [buckets] }),
        ),
        ("stats_sinks", json!([sink])),
    ]
}

/// Builds the Lua filter that computes values that the access loggers can't read directly.
///
/// The filter is disabled by default and enabled per route.
pub(in crate::adapters::xds) fn filter(edge: &EdgeConfig) -> Value {
    let methods = if edge.has_no_methods {
        "local function method_of() return 'other' end\nlocal function on_not_found() end\n"
    } else {
        include_str!("method.lua")
    };
    let setting = format!("local READS_BODIES = {}\n", !edge.has_no_bodies);
    let features = include_str!("response_features.lua");
    let filter = include_str!("filter.lua");
    let script = [&setting, methods, features, filter].concat();

    let config = json!({ "default_source_code": { "inline_string": script } });
    let mut filter = extension(FILTER, "filters.http.lua.v3.Lua", config);
    filter["disabled"] = json!(true);
    filter
}

/// Builds the access loggers for a connection manager, which must flush them once per second.
pub(in crate::adapters::xds) fn loggers(edge: &EdgeConfig) -> Vec<Value> {
    let ended = ended_filter();
    let in_flight = in_flight_filter();
    let has_response = has_response_filter();

    let latency = latency_format();
    // Export the route name so that the replica doesn't count requests twice. Only routes that
    // enable the Lua filter have a name, and their requests also appear in the per-method series.
    let by_group = format!("||%ROUTE_NAME%|{STATUS}|{TARGET}");
    let requests = json!({ "histograms": [stat("requests", &by_group, Some(&latency))] });

    let by_instance = format!("|{INSTANCE}||{STATUS}|{TARGET}");
    let instances = json!({ "counters": [
        stat("instance_requests", &by_instance, None),
        stat("instance_micros", &by_instance, Some(&latency)),
    ] });

    let by_method = format!("{METHOD_AND_SET}|||{STATUS}|{TARGET}");
    let methods = json!({ "counters": [
        stat("method_requests", &by_method, None),
        stat("method_micros", &by_method, Some(&latency)),
        stat("method_body_micros", &by_method, Some(&body_time_format())),
        stat("method_bytes", &by_method, Some("%BYTES_SENT%")),
    ] });

    let by_features =
        format!("{METHOD_AND_SET}|{INSTANCE}|%DYNAMIC_METADATA(trimtab:sample)%|{STATUS}|{TARGET}");
    let samples = json!({ "counters": [stat("samples", &by_features, None)] });
    let long_requests = json!({ "counters": [stat("open", &format!("||||||{TARGET}"), None)] });

    let mut loggers = vec![
        logger(&[&ended, &has_response], requests),
        logger(&[&ended, &per_instance_filter(), &has_response], instances),
        logger(
            &[&ended, &metadata_key_filter("method"), &has_response],
            methods,
        ),
        logger(&[&ended, &metadata_key_filter("sample")], samples),
        logger(&[&in_flight], long_requests),
        logger(
            &[&ended, &no_response_filter()],
            wait_counter("cancelled", &cancel_wait_format()),
        ),
    ];

    if edge.namespace.is_some() {
        loggers.extend(origin_loggers());
    }
    loggers.extend(LIMITS_SECONDS.map(waiting_logger));
    loggers
}

/// Builds the loggers that attribute a gateway's requests to their source Pod.
fn origin_loggers() -> [Value; 2] {
    let latency = latency_format();
    let by_origin = format!("||%DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT%|{STATUS}|{TARGET}");
    let sampled = json!({ "runtime_filter": {
        "runtime_key": "trimtab.origin_sample",
        "percent_sampled": { "numerator": 100 / ORIGIN_SAMPLE_ONE_IN },
        "use_independent_randomness": true,
    } });
    let successes = json!({ "counters": [
        stat("origin_successes", &by_origin, None),
        stat("origin_micros", &by_origin, Some(&latency)),
    ] });
    let others = json!({ "counters": [stat("origin_others", &by_origin, None)] });

    let ended = ended_filter();
    let has_response = has_response_filter();
    [
        logger(&[&ended, &sampled, &has_response], successes),
        logger(&[&ended, &per_instance_filter(), &has_response], others),
    ]
}

/// Builds the logger that counts requests still waiting for a response after `seconds`.
fn waiting_logger(seconds: u64) -> Value {
    let threshold_ms = seconds * 1_000;

    // Envoy logs in-flight requests once per second, so matching a one-second range of durations
    // counts each request once.
    let first_ms = threshold_ms - TIMER_SLACK_MS;
    let last_ms = first_ms + 999;

    logger(
        &[
            &in_flight_filter(),
            &no_response_filter(),
            &comparison_filter("duration_filter", "GE", first_ms),
            &comparison_filter("duration_filter", "LE", last_ms),
        ],
        wait_counter("waiting", &threshold_ms.to_string()),
    )
}

/// Builds a counter for requests without a response, keyed by how long they waited.
fn wait_counter(name: &str, wait: &str) -> Value {
    let key = format!("{METHOD_AND_SET}|{INSTANCE}|{IS_SENT}+{wait}||||{TARGET}");
    json!({ "counters": [stat(name, &key, None)] })
}

pub(in crate::adapters::xds) fn ended_filter() -> Value {
    json!({ "log_type_filter": { "types": ["DownstreamEnd"] } })
}

fn in_flight_filter() -> Value {
    json!({ "log_type_filter": { "types": ["DownstreamPeriodic"] } })
}

/// Builds a log filter that matches requests with a final response. Interim responses, such as 103
/// Early Hints, don't count.
fn has_response_filter() -> Value {
    any_status_filter(&[("GE", 200), ("EQ", 101)])
}

fn no_response_filter() -> Value {
    any_status_filter(&[("LE", 100), ("EQ", 102), ("EQ", 103), ("EQ", 104)])
}

fn any_status_filter(comparisons: &[(&str, u64)]) -> Value {
    let filters: Vec<Value> = comparisons
        .iter()
        .map(|(op, code)| comparison_filter("status_code_filter", op, *code))
        .collect();
    json!({ "or_filter": { "filters": filters } })
}

/// Builds a log filter that matches requests for which the Lua filter set `key`.
fn metadata_key_filter(key: &str) -> Value {
    let matcher = json!({
        "filter": "trimtab",
        "path": [{ "key": key }],
        "value": { "present_match": true },
    });
    json!({ "metadata_filter": { "matcher": matcher, "match_if_key_not_found": false } })
}

/// Builds a log filter for per-instance statistics. It matches requests that may have failed or
/// that went through the Lua filter.
fn per_instance_filter() -> Value {
    let content_type = json!({
        "name": "content-type",
        "string_match": { "prefix": "application/grpc" },
    });
    // Check the content type too, because Envoy derives a gRPC status even for non-gRPC requests.
    let grpc_error = json!({ "and_filter": { "filters": [
        { "header_filter": { "header": content_type } },
        { "grpc_status_filter": { "statuses": ["OK"], "exclude": true } },
    ] } });

    json!({ "or_filter": { "filters": [
        metadata_key_filter("method"),
        comparison_filter("status_code_filter", "GE", 300),
        { "response_flag_filter": {} },
        grpc_error,
    ] } })
}

/// Returns a format string for the time from the end of the request to the final response headers,
/// in microseconds.
///
/// If the instance responds before the request ends, the time is measured from the request's start.
/// For Envoy's local replies, the value is just a placeholder.
fn latency_format() -> String {
    let since =
        |start| json!({ "command": "COMMON_DURATION", "param": format!("{start}:DS_TX_BEG:us") });
    let operators = json!({ "operators": [since("US_TX_END"), since("US_TX_BEG"), "DURATION"] });
    format!("%COALESCE({operators})%")
}

/// Returns a format string for the time from the final response headers to the end of the body, in
/// microseconds.
///
/// If the response is reset or closed early, the value is just a placeholder.
fn body_time_format() -> String {
    let body = json!({ "command": "COMMON_DURATION", "param": "DS_TX_BEG:US_RX_END:us" });
    format!("%COALESCE({})%", json!({ "operators": [body, "DURATION"] }))
}

fn cancel_wait_format() -> String {
    let cases: String = CANCEL_WAITS_MS
        .iter()
        .rev()
        .map(|ms| format!("request.duration >= duration('{ms}ms') ? {ms} : "))
        .collect();
    format!("%CEL({cases}0)%")
}

fn comparison_filter(filter: &str, op: &str, value: u64) -> Value {
    json!({ filter: { "comparison": { "op": op, "value": { "default_value": value } } } })
}

/// Builds a stat that records `value` for each request, or 1 if `value` is `None`.
fn stat(name: &str, key: &str, value: Option<&str>) -> Value {
    let stat = json!({ "name": name, "tags": [{ "name": "key", "value_format": key }] });
    match value {
        Some(format) => json!({ "stat": stat, "value_format": format }),
        None => json!({ "stat": stat, "value_fixed": 1 }),
    }
}

fn logger(filters: &[&Value], mut stats: Value) -> Value {
    stats["stats_scope"] = json!({
        "prefix": "trimtab",
        "enable_eviction": true,
        "max_counters": SERIES_MAX,
        "max_histograms": SERIES_MAX / 5,
    });

    let mut logger = extension("trimtab", "access_loggers.stats.v3.Config", stats);
    logger["filter"] = match filters {
        [filter] => json!(filter),
        all => json!({ "and_filter": { "filters": all } }),
    };
    logger
}
