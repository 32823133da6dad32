//! Builds listeners (LDS).

use std::net::SocketAddr;

use prost::Message;
use trimtab_proto::xds::v1::{
    ApiListener, Filter, FilterChain, HttpConnectionManager, Listener, Rds,
};

use super::{Resource, address, http_options, same_stream, sticky};
use crate::api::xds::edge_config::EdgeConfig;
use crate::api::xds::names::{EDGE_ROUTE, Type};

const ROUTER: &str = "type.googleapis.com/envoy.extensions.filters.http.router.v3.Router";
const CONNECTION_MANAGER: &str = "type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager";

/// Name of the listener for an Envoy at the edge.
pub const EDGE_LISTENER: &str = "trimtab-edge";

/// The listener that a gRPC client requests for `xds:///NAME`.
pub fn listener(name: &str, route: &str) -> Resource {
    let manager = connection_manager(route, HttpConnectionManager::default());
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

/// A listener of Envoy for all its services.
pub fn edge_listener(listen: SocketAddr, edge: &EdgeConfig) -> Resource {
    let options = HttpConnectionManager {
        http_filters: edge.sticky.iter().map(|_| sticky::filter()).collect(),
        use_remote_address: Some(true),
        xff_num_trusted_hops: edge.trusted_proxies.into(),
        ..http_options::downstream()
    };
    let filter = Filter {
        name: "http".to_owned(),
        typed_config: Some(connection_manager(EDGE_ROUTE, options)),
    };
    Resource::new(
        Type::Listener,
        &Listener {
            name: EDGE_LISTENER.to_owned(),
            address: Some(address(listen)),
            filter_chains: vec![FilterChain {
                filters: vec![filter],
            }],
            api_listener: None,
        },
    )
}

/// Adds the route and the router to `manager`.
fn connection_manager(route: &str, mut manager: HttpConnectionManager) -> prost_types::Any {
    let router = Filter {
        name: "router".to_owned(),
        typed_config: Some(prost_types::Any {
            type_url: ROUTER.to_owned(),
            value: Vec::new(),
        }),
    };
    manager.http_filters.push(router);
    manager.stat_prefix = route.to_owned();
    manager.rds = Some(Rds {
        config_source: Some(same_stream()),
        route_config_name: route.to_owned(),
    });
    prost_types::Any {
        type_url: CONNECTION_MANAGER.to_owned(),
        value: manager.encode_to_vec(),
    }
}
