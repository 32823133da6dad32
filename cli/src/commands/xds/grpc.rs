//! Generates the bootstrap configuration for gRPC xDS clients.

use serde_json::{Value, json};

use super::Node;
use super::tls::TlsFiles;

/// Builds a bootstrap for the xDS server at `target`.
///
/// `to_registry` and `to_instances` enable TLS for the respective connections.
pub(super) fn bootstrap(
    node: &Node<'_>,
    target: &str,
    to_registry: Option<&TlsFiles>,
    to_instances: Option<&TlsFiles>,
) -> Value {
    let credentials = match to_registry {
        Some(files) => files.channel_credentials(),
        None => json!({ "type": "insecure" }),
    };
    let mut bootstrap = json!({
        "xds_servers": [{
            "server_uri": target,
            "channel_creds": [credentials],
            // `ignore_resource_deletion` keeps clients working if a resource briefly disappears
            // from the registry.
            "server_features": ["xds_v3", "ignore_resource_deletion"],
        }],
        "node": {
            "id": node.id,
            // The gRPC client for Node.js requires this field.
            "locality": { "zone": node.zone },
        },
    });
    if let Some(files) = to_instances {
        bootstrap["node"]["metadata"] = json!({ "trimtab": { "certificates": "provider" } });
        bootstrap["certificate_providers"] = files.certificate_providers();
    }
    bootstrap
}
