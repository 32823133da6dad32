//! Builds xDS resources.
//!
//! Encoding is deterministic and versions are content hashes, so identical resources have the same
//! version on every replica. A client that switches replicas therefore sees no change. Where a
//! field exists for the sake of particular clients, a comment says which.

use std::net::SocketAddr;

use prost::Message;
use trimtab_proto::checksum;
use trimtab_proto::xds::discovery::v3::Any;
use trimtab_proto::xds::v1::config_source::ConfigSourceSpecifier;
use trimtab_proto::xds::v1::{Address, ApiVersion, ConfigSource, Nothing, SocketAddress};

pub use self::cluster_policy::ClusterPolicy;
pub use self::clusters::cluster;
pub use self::endpoints::{Member, Weighting, endpoints, no_endpoints};
pub use self::listeners::{EDGE_LISTENER, edge_filter, edge_listener, listener};
pub use self::routes::{Host, edge_route, route};
use super::names::Type;

mod attempts;
mod cluster_policy;
mod clusters;
mod endpoints;
mod http_options;
mod listeners;
mod matchers;
mod routes;
mod sticky;

const LUA_PER_ROUTE: &str = "type.googleapis.com/envoy.extensions.filters.http.lua.v3.LuaPerRoute";

#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Resource {
    /// Hash of the content.
    pub version: u64,
    /// The encoded resource, shared between clients.
    pub body: Any,
}

impl Resource {
    fn new(kind: Type, message: &impl Message) -> Resource {
        let value = message.encode_to_vec();
        Resource {
            version: checksum(&value),
            body: Any {
                type_url: kind.url().to_owned(),
                value: value.into(),
            },
        }
    }
}

fn ads_config_source() -> ConfigSource {
    ConfigSource {
        resource_api_version: ApiVersion::V3.into(),
        config_source_specifier: Some(ConfigSourceSpecifier::Ads(Nothing {})),
        ..ConfigSource::default()
    }
}

fn address(at: SocketAddr) -> Address {
    Address {
        socket_address: Some(SocketAddress {
            address: at.ip().to_string(),
            port_value: at.port().into(),
        }),
    }
}
