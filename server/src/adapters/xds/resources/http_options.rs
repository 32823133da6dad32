//! Overrides for Envoy's default HTTP settings, as listed in `docs/reference/integrations.md`.
//!
//! The goal is transparency: any request that works against an instance directly should also work
//! through Envoy.

use std::time::Duration;

use serde_json::{Value, json};
use trimtab_proto::xds::v1::{
    CommonHttpProtocolOptions, Http1ProtocolOptions, Http2ProtocolOptions, HttpProtocolOptions,
    HttpVersions,
};
use trimtab_registry::instance::Protocol;

/// Maximum total size of request or response headers.
const HEADERS_KIB_MAX: u32 = 256;
const HEADERS_MAX: u32 = 1_000;

/// Cleans up streams whose peer has vanished. The timeout is generous because WebSockets, event
/// streams and long polls can be idle for long periods.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

/// How long a caller may take to send request headers. Without this and [`FLUSH_TIMEOUT`], a slow
/// caller could tie up memory for the full [`STREAM_IDLE_TIMEOUT`].
const REQUEST_HEADERS_TIMEOUT: Duration = Duration::from_secs(60);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// Idle timeout for HTTP/1.1 connections to instances.
///
/// A request fails if the instance closes an idle connection just as Envoy reuses it, so Envoy must
/// time out first. gunicorn's timeout is 2 seconds, and Node.js and uvicorn use 5.
const IDLE_CONNECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Matches the `Upgrade` values that Envoy should strip: everything except `websocket`.
///
/// Envoy would otherwise reject unknown upgrades with a 403, even though servers are free to ignore
/// them. RE2 has no negative lookahead, so the pattern relies on no other HTTP/1.1 upgrade starting
/// with `w`.
const IGNORED_UPGRADES: &str = "[^wW].*";

/// Returns the connection manager settings for connections from callers.
pub(super) fn downstream() -> Value {
    let seconds = |time: Duration| format!("{}s", time.as_secs());
    json!({
        "http_protocol_options": {
            "accept_http_10": true,
            "default_host_for_http_10": "localhost",
            "enable_trailers": true,
            "allow_custom_methods": true,
            "ignore_http_11_upgrade": [{ "safe_regex": { "regex": IGNORED_UPGRADES } }],
        },
        // See `http2` for why these options are needed.
        "http2_protocol_options": {
            "allow_connect": true,
            "override_stream_error_on_invalid_http_message": true,
        },
        "common_http_protocol_options": { "max_headers_count": HEADERS_MAX },
        "max_request_headers_kb": HEADERS_KIB_MAX,
        "upgrade_configs": [{ "upgrade_type": "websocket" }],
        // Let the instance decide how to respond to `Expect: 100-continue`.
        "proxy_100_continue": true,
        "server_header_transformation": "PASS_THROUGH",
        "use_remote_address": true,
        "stream_idle_timeout": seconds(STREAM_IDLE_TIMEOUT),
        "request_headers_timeout": seconds(REQUEST_HEADERS_TIMEOUT),
        "stream_flush_timeout": seconds(FLUSH_TIMEOUT),
    })
}

/// Returns the settings for connections to instances. gRPC clients ignore them.
///
/// If `protocol` is `None`, Envoy uses the same HTTP version as the downstream request.
pub(super) fn upstream(protocol: Option<Protocol>) -> HttpProtocolOptions {
    let http1 = Http1ProtocolOptions {
        enable_trailers: true,
    };
    let may_be_http1 = protocol != Some(Protocol::Http2);
    let versions = HttpVersions {
        http_protocol_options: may_be_http1.then_some(http1),
        http2_protocol_options: (protocol != Some(Protocol::Http1)).then(http2),
    };

    let (explicit_http_config, use_downstream_protocol_config) = match protocol {
        Some(_) => (Some(versions), None),
        None => (None, Some(versions)),
    };

    let idle_timeout = if may_be_http1 {
        IDLE_CONNECTION_TIMEOUT.try_into().ok()
    } else {
        None
    };
    HttpProtocolOptions {
        common_http_protocol_options: Some(CommonHttpProtocolOptions {
            idle_timeout,
            max_headers_count: Some(HEADERS_MAX),
            max_response_headers_kb: Some(HEADERS_KIB_MAX),
        }),
        explicit_http_config,
        use_downstream_protocol_config,
    }
}

fn http2() -> Http2ProtocolOptions {
    Http2ProtocolOptions {
        // Required for WebSockets over HTTP/2.
        allow_connect: true,
        // Reset only the offending stream on an invalid message, instead of closing the whole
        // connection.
        override_stream_error_on_invalid_http_message: Some(true),
    }
}
