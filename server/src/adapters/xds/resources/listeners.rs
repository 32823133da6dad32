//! Builds listeners (LDS).

use prost::Message;
use prost_types::value::Kind;
use prost_types::{ListValue, Struct};
use serde_json::{Value, json};
use trimtab_proto::xds::v1::{
    ApiListener, Filter, FilterChain, HttpConnectionManager, Listener, Rds, TypedStruct,
};

use super::{Resource, address, ads_config_source, http_options, sticky};
use crate::adapters::xds::edge_config::EdgeConfig;
use crate::adapters::xds::names::{EDGE_ROUTE, Type};
use crate::adapters::xds::request_stats::config::{self as request_stats, extension};

const ROUTER: &str = "type.googleapis.com/envoy.extensions.filters.http.router.v3.Router";
const CONNECTION_MANAGER: &str = "type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager";
const TYPED_STRUCT: &str = "type.googleapis.com/xds.type.v3.TypedStruct";

/// The name of an edge Envoy's listener.
pub const EDGE_LISTENER: &str = "trimtab-edge";

/// Builds the API listener that a gRPC client requests for `xds:///NAME`.
pub fn listener(name: &str, route: &str) -> Resource {
    let manager = connection_manager(route);
    Resource::new(
        Type::Listener,
        &Listener {
            name: name.to_owned(),
            api_listener: Some(ApiListener {
                api_listener: Some(manager),
            }),
            ..Listener::default()
        },
    )
}

/// Builds an Envoy's listener, unless its bootstrap defines its own.
pub fn edge_listener(edge: &EdgeConfig) -> Option<Resource> {
    let listen = edge.listen?;
    let manager = TypedStruct {
        type_url: CONNECTION_MANAGER.to_owned(),
        value: Some(to_struct(&edge_manager(edge))),
    };
    let filter = Filter {
        name: "http".to_owned(),
        typed_config: Some(prost_types::Any {
            type_url: TYPED_STRUCT.to_owned(),
            value: manager.encode_to_vec(),
        }),
    };

    let listener = Listener {
        name: EDGE_LISTENER.to_owned(),
        address: Some(address(listen)),
        filter_chains: vec![FilterChain {
            filters: vec![filter],
        }],
        api_listener: None,
    };
    Some(Resource::new(Type::Listener, &listener))
}

/// Returns the network filter used by [`EDGE_LISTENER`], for embedding in a static bootstrap
/// listener.
pub fn edge_filter(edge: &EdgeConfig) -> Value {
    let mut manager = edge_manager(edge);
    manager["@type"] = json!(CONNECTION_MANAGER);
    json!({ "name": "http", "typed_config": manager })
}

fn edge_manager(edge: &EdgeConfig) -> Value {
    let mut manager = http_options::downstream();

    let mut filters = Vec::new();
    if edge.sticky.is_some() {
        filters.push(sticky::filter());
    }

    if edge.exports_requests {
        filters.push(request_stats::filter(edge));
        let mut loggers = request_stats::loggers(edge);
        loggers.extend(edge.has_access_log.then(stdout_logger));
        manager["access_log"] = json!(loggers);
        manager["access_log_options"] = json!({ "access_log_flush_interval": "1s" });
    }
    filters.push(extension(
        "router",
        "filters.http.router.v3.Router",
        json!({}),
    ));

    if edge.namespace.is_some() {
        // Callers keep using a terminating gateway Pod until they reconnect. Limit connection age
        // to less than the Helm chart's preStop sleep, so that they reconnect before the Pod exits.
        manager["common_http_protocol_options"]["max_connection_duration"] = json!("20s");
        manager["http1_safe_max_connection_duration"] = json!(true);
    }

    manager["http_filters"] = json!(filters);
    manager["xff_num_trusted_hops"] = json!(edge.trusted_proxies);
    manager["stat_prefix"] = json!(EDGE_ROUTE);
    manager["rds"] = json!({
        "route_config_name": EDGE_ROUTE,
        "config_source": { "resource_api_version": "V3", "ads": {} },
    });
    manager
}

/// Builds an access logger that prints each request in Envoy's default format.
fn stdout_logger() -> Value {
    let kind = "access_loggers.stream.v3.StdoutAccessLog";
    let mut logger = extension("stdout", kind, json!({}));
    // In-flight requests are flushed to the loggers every second, so only log them when they end.
    logger["filter"] = request_stats::ended_filter();
    logger
}

fn connection_manager(route: &str) -> prost_types::Any {
    let router = Filter {
        name: "router".to_owned(),
        typed_config: Some(prost_types::Any {
            type_url: ROUTER.to_owned(),
            value: Vec::new(),
        }),
    };
    let manager = HttpConnectionManager {
        http_filters: vec![router],
        stat_prefix: route.to_owned(),
        rds: Some(Rds {
            config_source: Some(ads_config_source()),
            route_config_name: route.to_owned(),
        }),
    };
    prost_types::Any {
        type_url: CONNECTION_MANAGER.to_owned(),
        value: manager.encode_to_vec(),
    }
}

pub(super) fn to_struct(object: &Value) -> Struct {
    let fields = object.as_object().into_iter().flatten();
    Struct {
        fields: fields
            .map(|(name, value)| (name.clone(), to_value(value)))
            .collect(),
    }
}

fn to_value(value: &Value) -> prost_types::Value {
    let kind = match value {
        Value::Null => Kind::NullValue(0),
        Value::Bool(flag) => Kind::BoolValue(*flag),
        Value::Number(number) => Kind::NumberValue(number.as_f64().unwrap_or_default()),
        Value::String(text) => Kind::StringValue(text.clone()),
        Value::Array(items) => Kind::ListValue(ListValue {
            values: items.iter().map(to_value).collect(),
        }),
        Value::Object(_) => Kind::StructValue(to_struct(value)),
    };
    kind.into()
}
