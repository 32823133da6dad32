//! TLS configuration for xDS clients, which load the certificate files and verify peers themselves.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, absolute};

use serde_json::{Value, json};
use trimtab_tls::credentials::{CA_FILE, CERTIFICATE_FILE, GRACE_MAX, KEY_FILE};
use trimtab_tls::{Credentials, RoleMapping};

use super::is_ip;
use super::servers::Servers;
use crate::args::GlobalArgs;
use crate::error::{CliError, ErrorReason};

/// The name of the gRPC certificate provider. The registry's xDS responses refer to this name and
/// to the secret names below, so both sides must agree.
const PROVIDER: &str = "trimtab";
const CERTIFICATE_SECRET: &str = "trimtab-certificate";
const CA_SECRET: &str = "trimtab-ca";

/// Absolute paths to a client's certificate files.
pub(super) struct TlsFiles {
    certificate: String,
    key: String,
    ca: String,
    /// Directory for Envoy's SDS secret files.
    pub(super) secrets: String,
    /// URI SAN prefix that identifies a replica, or `None` to verify replicas by hostname.
    replica_prefix: Option<String>,
}

impl TlsFiles {
    /// Loads the `--tls` certificate, or returns `None` if TLS is disabled.
    ///
    /// `secrets` is the directory for Envoy's SDS files and defaults to the certificate directory.
    pub(super) fn from_flags(
        global: &GlobalArgs,
        secrets: Option<&Path>,
    ) -> Result<Option<TlsFiles>, CliError> {
        let Some(directory) = global.tls_dir() else {
            return Ok(None);
        };
        TlsFiles::read(directory, secrets.unwrap_or(directory)).map(Some)
    }

    fn read(directory: &Path, secrets: &Path) -> Result<TlsFiles, CliError> {
        let invalid = |error: String| CliError::new(ErrorReason::InvalidArgument, error);
        let credentials =
            Credentials::load(directory, GRACE_MAX).map_err(|error| invalid(error.to_string()))?;
        let loaded = credentials.current();
        let identity = loaded.identity();
        let domain = identity.trust_domain();
        // The replicas' URI SANs are only predictable when the built-in roles are in use.
        let replica_domain = RoleMapping::builtin(identity).and(domain);

        let path = |name: &str| -> io::Result<String> {
            Ok(absolute(directory.join(name))?.display().to_string())
        };
        Ok(TlsFiles {
            certificate: path(CERTIFICATE_FILE)?,
            key: path(KEY_FILE)?,
            ca: path(CA_FILE)?,
            secrets: absolute(secrets)?.display().to_string(),
            replica_prefix: replica_domain.map(|domain| format!("spiffe://{domain}/replica")),
        })
    }

    /// Returns the gRPC channel credentials for connecting to the registry.
    pub(super) fn channel_credentials(&self) -> Value {
        json!({ "type": "tls", "config": self.watched_files() })
    }

    /// Returns the gRPC certificate providers for connecting to instances.
    pub(super) fn certificate_providers(&self) -> Value {
        json!({ PROVIDER: { "plugin_name": "file_watcher", "config": self.watched_files() } })
    }

    /// Returns a gRPC file watcher configuration that reloads the certificate every minute.
    fn watched_files(&self) -> Value {
        json!({
            "certificate_file": self.certificate,
            "private_key_file": self.key,
            "ca_certificate_file": self.ca,
            "refresh_interval": "60s",
        })
    }

    /// Writes the SDS files, without which Envoy wouldn't reload renewed certificates.
    pub(super) fn write_secrets(&self) -> Result<(), CliError> {
        let certificate = json!({
            "certificate_chain": { "filename": self.certificate },
            "private_key": { "filename": self.key },
        });
        let ca = json!({ "trusted_ca": { "filename": self.ca } });

        for (name, kind, secret) in [
            (CERTIFICATE_SECRET, "tls_certificate", certificate),
            (CA_SECRET, "validation_context", ca),
        ] {
            let secret = json!({
                "@type": "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.Secret",
                "name": name,
                kind: secret,
            });
            let path = self.secret_path(name);
            let text = format!("{:#}\n", json!({ "resources": [secret] }));
            replace_file(Path::new(&path), &text).map_err(|error| {
                let message = format!("failed to write {path}: {error}");
                CliError::new(ErrorReason::Failed, message)
                    .hint("choose a writable directory with --secrets")
            })?;
        }
        Ok(())
    }

    fn secret_path(&self, name: &str) -> String {
        format!("{}/{name}.json", self.secrets)
    }

    fn secret(&self, name: &str) -> Value {
        let source = json!({ "path": self.secret_path(name) });
        json!({
            "name": name,
            "sds_config": { "resource_api_version": "V3", "path_config_source": source },
        })
    }

    /// Returns Envoy's TLS transport socket for connecting to the registry.
    pub(super) fn transport_socket(&self, servers: &Servers) -> Value {
        let names: Vec<Value> = match &self.replica_prefix {
            Some(prefix) => vec![json!({ "san_type": "URI", "matcher": { "prefix": prefix } })],
            None => {
                let hosts = servers.addresses.iter().map(|server| {
                    let host = &server.host;
                    let san_type = if is_ip(host) { "IP_ADDRESS" } else { "DNS" };
                    json!({ "san_type": san_type, "matcher": { "exact": host } })
                });
                hosts.collect()
            }
        };
        json!({
            "name": "envoy.transport_sockets.tls",
            "typed_config": {
                "@type": "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext",
                "common_tls_context": {
                    "alpn_protocols": ["h2"],
                    // By default, Envoy offers at most TLS 1.2 to a server.
                    "tls_params": { "tls_maximum_protocol_version": "TLSv1_3" },
                    "tls_certificate_sds_secret_configs": [self.secret(CERTIFICATE_SECRET)],
                    "combined_validation_context": {
                        "default_validation_context": { "match_typed_subject_alt_names": names },
                        "validation_context_sds_secret_config": self.secret(CA_SECRET),
                    },
                },
            },
        })
    }
}

/// Atomically replaces a file by renaming a new file over it.
///
/// Writing in place would be unsafe: if another user owns the directory, they could plant a symlink
/// at `path`.
fn replace_file(path: &Path, text: &str) -> io::Result<()> {
    let temp_path = path.with_extension("json.new");
    // Clean up any leftover from an earlier run. If removal fails, `create_new` reports an error.
    let _ = fs::remove_file(&temp_path);
    let mut file = fs::File::create_new(&temp_path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(temp_path, path)
}
