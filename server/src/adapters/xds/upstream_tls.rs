//! TLS settings for connections from xDS clients to instances.

use prost::Message;
use trimtab_proto::xds::v1::config_source::ConfigSourceSpecifier;
use trimtab_proto::xds::v1::{
    ApiVersion, CertificateProviderPluginInstance, CertificateValidationContext,
    CombinedCertificateValidationContext, CommonTlsContext, ConfigSource, PathConfigSource,
    SanType, SdsSecretConfig, StringMatcher, SubjectAltNameMatcher, TlsParameters, TlsProtocol,
    TransportSocket, UpstreamTlsContext,
};

const TLS_CONTEXT: &str =
    "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext";

/// The certificate provider name. It must match the gRPC bootstrap config, or clients reject the
/// cluster.
const PROVIDER: &str = "trimtab";

/// Envoy SDS secret names. Each secret is loaded from `NAME.json`.
const CERTIFICATE_SECRET: &str = "trimtab-certificate";
const CA_SECRET: &str = "trimtab-ca";

/// Where a client loads its certificate and CA bundle from.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum CertificateSource {
    /// The `certificate_providers` section of the gRPC bootstrap config.
    Provider,
    /// SDS files in this directory on the Envoy host.
    Secrets(String),
}

/// Builds a TLS transport socket that requires the server to authenticate as `identity`.
///
/// `identity` is either a URI, or `dns:` followed by comma-separated DNS names.
pub(super) fn transport_socket(identity: &str, source: &CertificateSource) -> TransportSocket {
    // Only match the first DNS name. xDS clients accept a certificate that matches any listed name,
    // so listing more would weaken the check.
    let (san_type, name) = match identity.strip_prefix("dns:") {
        Some(names) => (SanType::Dns, names.split(',').next().unwrap_or(names)),
        None => (SanType::Uri, identity),
    };
    let matcher = StringMatcher {
        exact: name.to_owned(),
        ..StringMatcher::default()
    };

    let context = UpstreamTlsContext {
        common_tls_context: Some(match source {
            CertificateSource::Provider => provider_context(matcher),
            CertificateSource::Secrets(directory) => secrets_context(directory, san_type, matcher),
        }),
    };

    TransportSocket {
        name: "envoy.transport_sockets.tls".to_owned(),
        typed_config: Some(prost_types::Any {
            type_url: TLS_CONTEXT.to_owned(),
            value: context.encode_to_vec(),
        }),
    }
}

fn provider_context(matcher: StringMatcher) -> CommonTlsContext {
    let provider = CertificateProviderPluginInstance {
        instance_name: PROVIDER.to_owned(),
    };
    CommonTlsContext {
        tls_certificate_provider_instance: Some(provider.clone()),
        validation_context: Some(CertificateValidationContext {
            ca_certificate_provider_instance: Some(provider),
            match_subject_alt_names: vec![matcher],
            ..CertificateValidationContext::default()
        }),
        ..CommonTlsContext::default()
    }
}

fn secrets_context(directory: &str, san_type: SanType, matcher: StringMatcher) -> CommonTlsContext {
    let secret = |name: &str| SdsSecretConfig {
        name: name.to_owned(),
        sds_config: Some(ConfigSource {
            initial_fetch_timeout: None,
            resource_api_version: ApiVersion::V3.into(),
            config_source_specifier: Some(ConfigSourceSpecifier::PathConfigSource(
                PathConfigSource {
                    path: format!("{directory}/{name}.json"),
                },
            )),
        }),
    };

    let names = CertificateValidationContext {
        match_typed_subject_alt_names: vec![SubjectAltNameMatcher {
            san_type: san_type.into(),
            matcher: Some(matcher),
        }],
        ..CertificateValidationContext::default()
    };

    CommonTlsContext {
        // Envoy limits upstream connections to TLS 1.2 by default.
        tls_params: Some(TlsParameters {
            tls_maximum_protocol_version: TlsProtocol::TlSv13.into(),
        }),
        tls_certificate_sds_secret_configs: vec![secret(CERTIFICATE_SECRET)],
        combined_validation_context: Some(CombinedCertificateValidationContext {
            default_validation_context: Some(names),
            validation_context_sds_secret_config: Some(secret(CA_SECRET)),
        }),
        ..CommonTlsContext::default()
    }
}

#[cfg(test)]
mod tests {
    use trimtab_proto::xds::v1::Cluster;

    use super::*;
    use crate::adapters::xds::resources;

    fn tls(cluster: &str, source: Option<&CertificateSource>) -> Option<CommonTlsContext> {
        let cluster = resources::cluster(cluster, Default::default(), Default::default(), source)
            .body
            .value;
        let cluster = Cluster::decode(cluster).expect("a cluster");
        let context = cluster.transport_socket?.typed_config.expect("a context");
        let context = UpstreamTlsContext::decode(context.value.as_slice()).expect("a context");
        context.common_tls_context
    }

    #[test]
    fn client_with_certificate_verifies_identity_in_cluster_name() {
        let secrets = CertificateSource::Secrets("/etc/envoy".to_owned());
        for (identity, san_type, name) in [
            ("spiffe://corp/cart", SanType::Uri, "spiffe://corp/cart"),
            ("dns:cart.corp,b.corp", SanType::Dns, "cart.corp"),
        ] {
            let cluster = format!("cart/v1/{identity}");
            let context_for = |source| tls(&cluster, Some(source)).expect("TLS");
            let grpc = context_for(&CertificateSource::Provider).validation_context;
            let names = grpc.expect("a context").match_subject_alt_names;
            assert_eq!(names[0].exact, name);
            let envoy = context_for(&secrets).combined_validation_context;
            let names = envoy.and_then(|combined| combined.default_validation_context);
            let name_matcher = &names.expect("a context").match_typed_subject_alt_names[0];
            assert_eq!(name_matcher.san_type(), san_type);
            assert_eq!(name_matcher.matcher.as_ref().expect("one").exact, name);
            assert_eq!(tls(&cluster, None), None);
        }
        assert_eq!(tls("cart/v1", Some(&secrets)), None);
    }
}
