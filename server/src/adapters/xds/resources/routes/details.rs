//! Enables the Lua filter for detailed request statistics on the routes that need it.
//!
//! The filter is toggled per route because changing the listener would drain its connections.

use std::collections::BTreeMap;

use prost::Message as _;
use serde_json::{Value, json};
use trimtab_proto::xds::v1::header_matcher::HeaderMatchSpecifier;
use trimtab_proto::xds::v1::{LuaPerRoute, Route};

use super::Host;
use crate::adapters::xds::names::{self, RoutedBy};
use crate::adapters::xds::request_stats::config::FILTER;
use crate::adapters::xds::resources::listeners::to_struct;
use crate::adapters::xds::resources::{LUA_PER_ROUTE, matchers};
use crate::adapters::xds::routing::Details;

/// Enables the Lua filter on a virtual host's routes. If the service needs detailed statistics, the
/// filter runs for every request. Otherwise, it only runs for gRPC-Web requests.
pub(super) fn enable_where_needed(routes: &mut Vec<Route>, host: Host<'_>) {
    if host.routing.details != Details::None {
        for route in routes {
            enable_on_route(route, host);
        }
        return;
    }

    // gRPC-Web carries its status in the body, so those requests always need the filter.
    let prefix = HeaderMatchSpecifier::PrefixMatch("application/grpc-web".to_owned());
    let is_web = matchers::header("content-type", prefix).headers;

    let mut for_web = routes.clone();
    for route in &mut for_web {
        enable_on_route(route, host);
        route
            .r#match
            .get_or_insert_default()
            .headers
            .extend(is_web.clone());
    }
    routes.splice(0..0, for_web);
}

fn enable_on_route(route: &mut Route, host: Host<'_>) {
    // The Lua scripts key their per-service state by route name.
    host.service.clone_into(&mut route.name);
    route.typed_per_filter_config = per_route_config(&json!({}));

    let Details::Samples { canary } = &host.routing.details else {
        return;
    };
    let clusters = route
        .route
        .iter_mut()
        .flat_map(|action| &mut action.weighted_clusters)
        .flat_map(|split| &mut split.clusters);
    for cluster in clusters {
        if let Some((_, group)) = names::group(&cluster.name)
            && names::routed_by(&cluster.name) == RoutedBy::Weight
        {
            let context = json!({ "canary": canary.as_str(), "is_canary": group == *canary });
            cluster.typed_per_filter_config = per_route_config(&context);
        }
    }
}

/// Builds the per-route filter config. The script reads `context` through `filterContext`.
fn per_route_config(context: &Value) -> BTreeMap<String, prost_types::Any> {
    let config = LuaPerRoute {
        source_code: None,
        filter_context: Some(to_struct(context)),
    };
    let config = prost_types::Any {
        type_url: LUA_PER_ROUTE.to_owned(),
        value: config.encode_to_vec(),
    };
    BTreeMap::from([(FILTER.to_owned(), config)])
}
