//! The HTTP settings of Envoy that differ from its defaults. `docs/guides/envoy.md` lists them all.
//!
//! A request that an instance accepts directly should also pass the Envoy.

use std::time::Duration;

use serde_json::{Value, json};
use trimtab_proto::xds::v1::{
    CommonHttpProtocolOptions, Http1ProtocolOptions, Http2ProtocolOptions, HttpProtocolOptions,
    HttpVersions,
};
use trimtab_registry::instance::Protocol;

/// Limits of the headers of a request or a response.
const HEADERS_KIB_MAX: u32 = 256;
const HEADERS_MAX: u32 = 1_000;

/// WebSockets, event streams and long polls can be quiet for long. The limit frees the calls of
/// peers that have vanished.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

/// Without these two, a slow caller could hold memory for [`STREAM_IDLE_TIMEOUT`].
const REQUEST_HEADERS_TIMEOUT: Duration = Duration::from_secs(60);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// A request fails if an HTTP/1.1 instance closes the idle connection at that moment. So Envoy
/// closes it first. gunicorn waits 2 seconds, Node.js and uvicorn 5.
const IDLE_CONNECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Envoy answers an unknown upgrade with 403. A server may ignore the offer, so Envoy removes all
/// but `websocket`. RE2 has no negation, and no other upgrade of HTTP/1.1 starts with this letter.
const IGNORED_UPGRADES: &str = "[^wW].*";

/// The fields of a connection manager, for connections from callers.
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
        // As in `http2`.
        "http2_protocol_options": {
            "allow_connect": true,
            "override_stream_error_on_invalid_http_message": true,
        },
        "common_http_protocol_options": { "max_headers_count": HEADERS_MAX },
        "max_request_headers_kb": HEADERS_KIB_MAX,
        "upgrade_configs": [{ "upgrade_type": "websocket" }],
        // The instance decides whether it wants the body.
        "proxy_100_continue": true,
        "server_header_transformation": "PASS_THROUGH",
        "use_remote_address": true,
        "stream_idle_timeout": seconds(STREAM_IDLE_TIMEOUT),
        "request_headers_timeout": seconds(REQUEST_HEADERS_TIMEOUT),
        "stream_flush_timeout": seconds(FLUSH_TIMEOUT),
    })
}

/// The settings for connections to instances with this protocol. Without one, Envoy uses the
/// version of each request. gRPC clients ignore all of it.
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
        // For WebSockets.
        allow_connect: true,
        // Otherwise one invalid message ends all calls on its connection.
        override_stream_error_on_invalid_http_message: Some(true),
    }
}
