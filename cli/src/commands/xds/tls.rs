//! The TLS settings of clients that verify replicas and instances by themselves: they read the
//! files of a directory.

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

/// The names under which the registry refers to the files, in the settings for connections to
/// instances.
const PROVIDER: &str = "trimtab";
const CERTIFICATE_SECRET: &str = "trimtab-certificate";
const CA_SECRET: &str = "trimtab-ca";

/// The certificate of a client.
pub(super) struct TlsFiles {
    certificate: String,
    key: String,
    ca: String,
    /// The directory with the secrets of Envoy.
    pub(super) secrets: String,
    /// What the URI in the certificate of each replica begins with. `None`: replicas are known by
    /// their host names.
    replica_prefix: Option<String>,
}

impl TlsFiles {
    /// Reads the certificate of `--tls`. Returns `None` if the client connects without TLS.
    /// `secrets` is the directory for the secrets of Envoy, by default the directory of the
    /// certificate.
    pub(super) fn from_flags(
        global: &GlobalArgs,
        secrets: Option<&Path>,
    ) -> Result<Option<TlsFiles>, CliError> {
        let directory = global.tls_dir();
        let files =
            directory.map(|directory| TlsFiles::read(directory, secrets.unwrap_or(directory)));
        files.transpose()
    }

    fn read(directory: &Path, secrets: &Path) -> Result<TlsFiles, CliError> {
        let invalid = |error: String| CliError::new(ErrorReason::InvalidArgument, error);
        let credentials =
            Credentials::load(directory, GRACE_MAX).map_err(|error| invalid(error.to_string()))?;
        let loaded = credentials.current();
        let identity = loaded.identity();
        let domain = identity.trust_domain();
        // Only with the built-in roles is it known which URI the certificates of replicas have.
        let replica_prefix = RoleMapping::builtin(identity).and(domain);

        let path = |name: &str| -> io::Result<String> {
            Ok(absolute(directory.join(name))?.display().to_string())
        };
        Ok(TlsFiles {
            certificate: path(CERTIFICATE_FILE)?,
            key: path(KEY_FILE)?,
            ca: path(CA_FILE)?,
            secrets: absolute(secrets)?.display().to_string(),
            replica_prefix: replica_prefix.map(|domain| format!("spiffe://{domain}/replica")),
        })
    }

    /// Returns the settings for connections of gRPC clients to the registry.
    pub(super) fn channel_credentials(&self) -> Value {
        json!({ "type": "tls", "config": self.watched_files() })
    }

    /// Returns the settings for connections of gRPC clients to instances.
    pub(super) fn certificate_providers(&self) -> Value {
        json!({ PROVIDER: { "plugin_name": "file_watcher", "config": self.watched_files() } })
    }

    /// gRPC clients read the files again each minute.
    fn watched_files(&self) -> Value {
        json!({
            "certificate_file": self.certificate,
            "private_key_file": self.key,
            "ca_certificate_file": self.ca,
            "refresh_interval": "60s",
        })
    }

    /// Writes a file for each secret of Envoy. Envoy reads renewed certificates only if such a file
    /// has their paths.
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
            replace(Path::new(&path), &text).map_err(|error| {
                let message = format!("cannot write {path}: {error}");
                CliError::new(ErrorReason::Failed, message)
                    .hint("choose another directory for this file with --secrets")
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

    /// Returns the settings for connections of Envoy to the registry.
    pub(super) fn transport_socket(&self, Servers(servers): &Servers) -> Value {
        let names: Vec<Value> = match &self.replica_prefix {
            Some(prefix) => vec![json!({ "san_type": "URI", "matcher": { "prefix": prefix } })],
            None => {
                let hosts = servers.iter().map(|(host, _)| {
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

/// Replaces a file atomically. The directory can belong to another user, who could put a symbolic
/// link there. So the text goes to a newly created file, which is then renamed.
fn replace(path: &Path, text: &str) -> io::Result<()> {
    let new = path.with_extension("json.new");
    // An earlier run may have left this file. If it cannot be removed, `create_new` fails.
    let _ = fs::remove_file(&new);
    let mut file = fs::File::create_new(&new)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(new, path)
}
