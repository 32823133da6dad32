//! Identifies an xDS client from the `node` field of its first request.

use std::collections::BTreeMap;
use std::net::IpAddr;

use prost_types::Value;
use prost_types::value::Kind;
use trimtab_proto::xds::discovery::v3::Node;
use trimtab_proto::xds::discovery::v3::node::UserAgentVersionType;
use trimtab_registry::printable::{sanitize_client_name, shortened};

use crate::adapters::xds::edge_config::{EdgeConfig, text};
use crate::adapters::xds::error::XdsError;
use crate::adapters::xds::upstream_tls::CertificateSource;
use crate::adapters::xds::user_agent::UserAgent;
use crate::callers::counts::Origin;
use crate::callers::kind::CallerKind;

/// Maximum combined length of a user agent's name and version.
const KIND_LENGTH_MAX: usize = 64;

/// Maximum length of the `trimtab.certificates` path, which appears twice in every TLS cluster sent
/// to the client.
const PATH_BYTES_MAX: usize = 256;

/// Maximum length of `trimtab.part_of`, enough for any service and group name.
const PART_OF_BYTES_MAX: usize = 256;

#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct ClientInfo {
    /// The node ID, which multiple processes may share.
    pub name: String,
    /// The user agent and version, such as `envoy 1.40.0`.
    pub kind: String,
    pub user_agent: UserAgent,
    /// The zone from the node's locality. May be empty.
    pub zone: String,
    /// The release that the client belongs to, from `trimtab.part_of` in the node metadata. See
    /// `trimtab.v1.Hello`.
    pub part_of: String,
    /// Envoy-specific settings.
    pub edge: EdgeConfig,
    /// Where the client loads its certificates from, as set by `trimtab.certificates` in the node
    /// metadata. If `None`, the client connects to instances in plaintext.
    pub certificates: Option<CertificateSource>,
}

impl ClientInfo {
    /// Parses a request's `node` field.
    ///
    /// # Errors
    ///
    /// Fails if the `trimtab` metadata is invalid.
    pub fn from_node(node: Node) -> Result<ClientInfo, XdsError> {
        let kind = format_user_agent(&node.user_agent_name, node.user_agent_version_type);

        let settings = node
            .metadata
            .and_then(|mut metadata| metadata.fields.remove("trimtab"));
        let fields = match settings.map(|value| value.kind) {
            None => BTreeMap::new(),
            Some(Some(Kind::StructValue(settings))) => settings.fields,
            Some(_) => return Err(XdsError::metadata("trimtab", "must be an object")),
        };

        Ok(ClientInfo {
            name: sanitize_client_name(&node.id),
            user_agent: UserAgent::from_kind(&kind),
            kind,
            zone: sanitize_client_name(&node.locality.unwrap_or_default().zone),
            part_of: match fields.get("part_of").and_then(|value| value.kind.as_ref()) {
                Some(Kind::StringValue(text)) => shortened(text, PART_OF_BYTES_MAX),
                _ => String::new(),
            },
            edge: EdgeConfig::from_metadata(&fields)?,
            certificates: fields
                .get("certificates")
                .map(parse_certificate_source)
                .transpose()?,
        })
    }

    /// Describes this client as a caller, given its name in the registry and its IP address.
    pub fn caller_kind(&self, name: &str, host: IpAddr) -> CallerKind {
        CallerKind {
            name: self.kind.clone(),
            protocol: "xds",
            profile: Some(self.user_agent.profile()),
            origin: Origin::WithBackoff(format!("{name} ({}) at {host}", self.kind).into()),
        }
    }

    pub fn is_envoy(&self) -> bool {
        self.user_agent.is_envoy()
    }
}

/// Formats a user agent and version, such as `envoy 1.40.0`.
fn format_user_agent(user_agent: &str, version: Option<UserAgentVersionType>) -> String {
    let version = match version {
        Some(UserAgentVersionType::UserAgentVersion(version)) => version,
        Some(UserAgentVersionType::UserAgentBuildVersion(build)) => {
            let version = build.version.unwrap_or_default();
            format!(
                "{}.{}.{}",
                version.major_number, version.minor_number, version.patch
            )
        }
        None => String::new(),
    };

    // Restrict the character set so that a client can't pass its user agent off as an identity.
    let is_kept =
        |character: &char| character.is_ascii_alphanumeric() || " ._-".contains(*character);
    let kind: String = format!("{user_agent} {version}")
        .chars()
        .filter(is_kept)
        .take(KIND_LENGTH_MAX)
        .collect();
    match kind.trim() {
        "" => "xDS client".to_owned(),
        kind => kind.to_owned(),
    }
}

fn parse_certificate_source(value: &Value) -> Result<CertificateSource, XdsError> {
    match text(value) {
        Some("provider") => Ok(CertificateSource::Provider),
        Some(directory) if directory.starts_with('/') && directory.len() <= PATH_BYTES_MAX => {
            Ok(CertificateSource::Secrets(directory.to_owned()))
        }
        _ => {
            let rule = "must be \"provider\" (for gRPC clients) or an absolute path of at most 256 \
                 bytes (for Envoy)";
            Err(XdsError::metadata("trimtab.certificates", rule))
        }
    }
}

#[cfg(test)]
mod tests {
    use prost_types::{ListValue, Struct};
    use trimtab_proto::xds::discovery::v3::{BuildVersion, SemanticVersion};

    use super::*;
    use crate::adapters::xds::names::SERVICES_MAX;

    fn value(kind: Kind) -> Value {
        Value { kind: Some(kind) }
    }

    fn string(text: &str) -> Value {
        value(Kind::StringValue(text.to_owned()))
    }

    fn node(fields: &[(&str, Value)]) -> Node {
        let fields = fields
            .iter()
            .map(|(key, value)| ((*key).to_owned(), value.clone()));
        let settings = value(Kind::StructValue(Struct {
            fields: fields.collect(),
        }));
        let version = SemanticVersion {
            major_number: 1,
            minor_number: 40,
            patch: 0,
        };
        let build = BuildVersion {
            version: Some(version),
        };
        Node {
            id: "edge-1".to_owned(),
            user_agent_name: "envoy".to_owned(),
            user_agent_version_type: Some(UserAgentVersionType::UserAgentBuildVersion(build)),
            metadata: Some(Struct {
                fields: [("trimtab".to_owned(), settings)].into(),
            }),
            ..Node::default()
        }
    }

    #[test]
    fn edge_settings_are_read_from_node_metadata() {
        let services = value(Kind::ListValue(ListValue {
            values: vec![string("catalog")],
        }));
        let listen = string("127.0.0.1:8080");
        let client = ClientInfo::from_node(node(&[("services", services), ("listen", listen)]));
        let client = client.expect("valid");
        assert_eq!(
            (client.name.as_str(), client.kind.as_str()),
            ("edge-1", "envoy 1.40.0")
        );
        assert_eq!(client.edge.services.len(), 1);
        assert_eq!(client.edge.listen, "127.0.0.1:8080".parse().ok());
    }

    #[test]
    fn user_agent_cannot_spoof_caller_profile() {
        for name in ["", " ", "DNS", "Eureka", "link"] {
            let node = Node {
                user_agent_name: name.to_owned(),
                ..Node::default()
            };
            let client = ClientInfo::from_node(node).expect("valid");

            let kind = client.caller_kind("web", [127, 0, 0, 1].into());
            assert_ne!(kind.name, "");
            assert_eq!(kind.profile, Some(UserAgent::default().profile()));
        }
    }

    #[test]
    fn invalid_metadata_error_names_the_field() {
        let rejected = |key, value| {
            ClientInfo::from_node(node(&[(key, value)]))
                .expect_err("invalid")
                .to_string()
        };
        assert!(rejected("listen", string("8080")).contains("trimtab.listen"));
        assert!(rejected("listen", string("127.0.0.1:8080")).contains("trimtab.services"));
        assert!(rejected("gateway", value(Kind::BoolValue(true))).contains("exactly one service"));
        assert!(rejected("services", string("catalog")).contains("trimtab.services"));
        let services = vec![string("catalog"); SERVICES_MAX + 1];
        let services = value(Kind::ListValue(ListValue { values: services }));
        assert!(rejected("services", services).contains("at most 1024 service names"));
        assert!(rejected("sticky_cookie", string("a\"b")).contains("trimtab.sticky_cookie"));
        assert!(rejected("group_names", string("no")).contains("trimtab.group_names"));
        assert!(rejected("certificates", string("file")).contains("trimtab.certificates"));
    }
}
