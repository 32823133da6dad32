//! Builds clusters (CDS).

use std::collections::BTreeMap;
use std::time::Duration;

use prost::Message;
use trimtab_proto::xds::v1::config_source::ConfigSourceSpecifier;
use trimtab_proto::xds::v1::{
    ApiVersion, CircuitBreakers, Cluster, CommonLbConfig, ConfigSource, DiscoveryType,
    EdsClusterConfig, Nothing, Percent, Thresholds,
};

use super::{ClusterPolicy, Resource, ads_config_source, http_options};
use crate::adapters::xds::names::{self, Type};
use crate::adapters::xds::upstream_tls::{self, CertificateSource};
use crate::adapters::xds::user_agent::UserAgent;

const PROTOCOL_OPTIONS: &str =
    "type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions";

/// Connect timeout of Envoy.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of connections of an Envoy to one release. Otherwise a release that hangs could
/// use up all its files.
const CONNECTIONS_MAX: u32 = 4_096;

/// grpc-java before 1.70 reads a larger limit as a negative one, and fails all calls.
const UNLIMITED: u32 = i32::MAX.unsigned_abs();

/// How long Envoy waits for the endpoints of a cluster that has changed, before it uses those that
/// it had. It takes no other cluster meanwhile. A replica cannot send the endpoints of a group that
/// ended before the client connected to it.
const ENDPOINTS_TIMEOUT: Duration = Duration::from_secs(1);

/// The cluster with this name. `certificates`: where this client finds its certificate.
pub fn cluster(
    name: &str,
    policy: ClusterPolicy,
    user_agent: UserAgent,
    certificates: Option<&CertificateSource>,
) -> Resource {
    let identity = names::tls_identity(name);
    let tls = identity.as_deref().zip(certificates);

    let protocols = http_options::upstream(names::protocol(name));
    let protocols = prost_types::Any {
        type_url: PROTOCOL_OPTIONS.to_owned(),
        value: protocols.encode_to_vec(),
    };
    let options = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions".to_owned();

    // Without this, clients fail calls above 1,024 in flight, and Envoy retries 3 at a time.
    let thresholds = Thresholds {
        max_connections: Some(CONNECTIONS_MAX),
        max_pending_requests: Some(UNLIMITED),
        max_requests: Some(UNLIMITED),
        max_retries: Some(UNLIMITED),
    };

    Resource::new(
        Type::Cluster,
        &Cluster {
            name: name.to_owned(),
            r#type: DiscoveryType::Eds.into(),
            eds_cluster_config: Some(EdsClusterConfig {
                eds_config: Some(ConfigSource {
                    initial_fetch_timeout: ENDPOINTS_TIMEOUT.try_into().ok(),
                    ..ads_config_source()
                }),
            }),
            connect_timeout: prost_types::Duration::try_from(CONNECT_TIMEOUT).ok(),
            circuit_breakers: Some(CircuitBreakers {
                thresholds: vec![thresholds],
            }),
            transport_socket: tls
                .map(|(identity, source)| upstream_tls::transport_socket(identity, source)),
            // Envoy calls ejected instances only when all are ejected. With 0 it would fail those
            // calls.
            common_lb_config: Some(CommonLbConfig {
                healthy_panic_threshold: Some(Percent { value: 1.0 }),
            }),
            typed_extension_protocol_options: BTreeMap::from([(options, protocols)]),
            // Enables load reports of gRPC clients.
            lrs_server: Some(ConfigSource {
                resource_api_version: ApiVersion::V3.into(),
                config_source_specifier: Some(ConfigSourceSpecifier::Self_(Nothing {})),
                ..ConfigSource::default()
            }),
            ..policy.fields(user_agent)
        },
    )
}
