//! Makes Envoy keep each user on one release.
//!
//! A Lua filter gives each request the bucket of its user, before Envoy chooses the route. Envoy's
//! own hash policy sets its cookie only after that, so the first request could go to another
//! release. The script is a part of the route configuration, so that it works on any listener.

use prost::Message;
use serde_json::{Value, json};
use trimtab_proto::xds::v1::{DataSource, LuaPerRoute};

use super::LUA_PER_ROUTE;
use crate::adapters::xds::edge_config::Sticky;
use crate::adapters::xds::request_stats::config::extension;

const FILTER: &str = "trimtab.sticky";

/// The filter of the listener, without a script.
pub(super) fn filter() -> Value {
    extension(FILTER, "filters.http.lua.v3.Lua", json!({}))
}

/// The name of the filter, and its script.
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
