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

const PROTOCOL_OPTIONS_NAME: &str = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions";
const PROTOCOL_OPTIONS: &str =
    "type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions";

/// Envoy's timeout for connecting to an instance.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Per-cluster connection limit, which keeps a hanging release from exhausting Envoy's file
/// descriptors.
const CONNECTIONS_MAX: u32 = 4_096;

/// The largest safe circuit breaker limit. grpc-java before 1.70 interprets larger values as
/// negative and fails every request.
const UNLIMITED: u32 = i32::MAX.unsigned_abs();

/// How long Envoy waits for an updated cluster's endpoints before reusing the previous endpoints.
///
/// The timeout is short because Envoy blocks other cluster updates while waiting. The endpoints may
/// also never arrive: if the group was removed before Envoy connected, the replica has none to
/// send.
const ENDPOINTS_TIMEOUT: Duration = Duration::from_secs(1);

/// Builds the named cluster. `certificates` specifies where the client loads its TLS certificates
/// from.
pub fn cluster(
    name: &str,
    policy: ClusterPolicy,
    user_agent: UserAgent,
    certificates: Option<&CertificateSource>,
) -> Resource {
    let identity = names::tls_identity(name);
    let tls = identity.as_deref().zip(certificates);

    let protocol_options = prost_types::Any {
        type_url: PROTOCOL_OPTIONS.to_owned(),
        value: http_options::upstream(names::protocol(name)).encode_to_vec(),
    };

    // Raise the default circuit breaker limits, which allow only 1,024 in-flight requests and, in
    // Envoy, 3 concurrent retries.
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
            // A 1% panic threshold makes Envoy use ejected instances only as a last resort. A
            // threshold of 0 would fail requests once all instances are ejected.
            common_lb_config: Some(CommonLbConfig {
                healthy_panic_threshold: Some(Percent { value: 1.0 }),
            }),
            typed_extension_protocol_options: BTreeMap::from([(
                PROTOCOL_OPTIONS_NAME.to_owned(),
                protocol_options,
            )]),
            // Enables load reporting in gRPC clients.
            lrs_server: Some(ConfigSource {
                resource_api_version: ApiVersion::V3.into(),
                config_source_specifier: Some(ConfigSourceSpecifier::Self_(Nothing {})),
                ..ConfigSource::default()
            }),
            ..policy.fields(user_agent)
        },
    )
}
