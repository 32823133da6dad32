//! The bootstrap configuration of gRPC's own clients.

use serde_json::{Value, json};

use super::Node;
use super::tls::TlsFiles;

/// The client uses `to_registry` for its connection to `target`, and `to_instances` for its calls.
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
            // With `ignore_resource_deletion`, a client keeps resources that the registry loses for
            // a moment.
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
