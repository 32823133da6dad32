//! Generates the bootstrap configuration for gRPC xDS clients.

use serde_json::{Value, json};

use super::Node;
use super::tls::TlsFiles;

/// The certificate files for each kind of connection, or `None` for plaintext.
pub(super) struct ClientTls<'a> {
    pub(super) to_registry: Option<&'a TlsFiles>,
    pub(super) to_instances: Option<&'a TlsFiles>,
}

/// Builds a bootstrap for the xDS server at `target`.
pub(super) fn bootstrap(node: &Node<'_>, target: &str, tls: ClientTls<'_>) -> Value {
    let credentials = match tls.to_registry {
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

    if let Some(files) = tls.to_instances {
        bootstrap["node"]["metadata"] = json!({ "trimtab": { "certificates": "provider" } });
        bootstrap["certificate_providers"] = files.certificate_providers();
    }
    bootstrap
}
