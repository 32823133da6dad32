//! Sticky routing for Envoy, which keeps each user on one release.
//!
//! A Lua filter tags each request with the user's bucket before routing. Envoy's built-in hash
//! policy isn't suitable because it sets its cookie after routing, so a user's first request could
//! reach a different release. The script is delivered in the route configuration so that it works
//! with any listener.

use prost::Message;
use serde_json::{Value, json};
use trimtab_proto::xds::v1::{DataSource, LuaPerRoute};

use super::LUA_PER_ROUTE;
use crate::adapters::xds::edge_config::Sticky;
use crate::adapters::xds::request_stats::config::extension;

const FILTER: &str = "trimtab.sticky";

/// Builds the listener's Lua filter. The route supplies the script.
pub(super) fn filter() -> Value {
    extension(FILTER, "filters.http.lua.v3.Lua", json!({}))
}

/// Returns the filter name and the per-route config that contains its script.
pub(super) fn script(sticky: &Sticky) -> (String, prost_types::Any) {
    let setting = match sticky {
        Sticky::Header(name) => format!("local HEADER = '{name}'\n"),
        Sticky::Cookie(name) => format!("local COOKIE = '{name}'\n"),
    };

    let script = LuaPerRoute {
        source_code: Some(DataSource {
            inline_string: setting + include_str!("sticky.lua"),
        }),
        filter_context: None,
    };
    let script = prost_types::Any {
        type_url: LUA_PER_ROUTE.to_owned(),
        value: script.encode_to_vec(),
    };
    (FILTER.to_owned(), script)
}
