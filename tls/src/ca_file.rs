//! Reloadable CA bundles, and helpers for reading PEM files.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::{self, PemObject};
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore};

use crate::certificate::Validity;
use crate::directory::TlsError;
use crate::provider::PROVIDER;
use crate::verify::{Expected, Revoked, ServerVerifier};

/// Maximum size of a certificate file. For scale, a bundle of all public CAs is about 200 KB.
const FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// A CA bundle for verifying servers outside the cluster by hostname.
#[derive(Debug)]
pub struct CaFile {
    path: PathBuf,
    /// The last bundle that loaded successfully.
    loaded: Mutex<LoadedCas>,
}

#[derive(Debug)]
struct LoadedCas {
    /// The raw file contents, used to detect changes without parsing.
    contents: Vec<u8>,
    roots: Arc<RootCertStore>,
}

impl CaFile {
    /// Loads a PEM-encoded CA bundle.
    pub fn load(path: &Path) -> Result<CaFile, TlsError> {
        let contents = read(path)?;
        let roots = Arc::new(parse_roots(path, &contents)?.roots);
        Ok(CaFile {
            path: path.to_owned(),
            loaded: Mutex::new(LoadedCas { contents, roots }),
        })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns a client configuration for a new connection.
    ///
    /// This reloads the file, falling back to the previous CAs if it's invalid.
    pub fn client_config(&self) -> Result<ClientConfig, rustls::Error> {
        let builder = ClientConfig::builder_with_provider(Arc::clone(&PROVIDER))
            .with_protocol_versions(&[&TLS13])?;
        let verifier = ServerVerifier {
            roots: self.reload_roots(),
            expected: Expected::HostName,
            max_grace: Duration::ZERO,
            revoked: Revoked::default(),
            provider: Arc::clone(&PROVIDER),
        };

        let mut config = builder
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_no_client_auth();
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(config)
    }

    fn reload_roots(&self) -> Arc<RootCertStore> {
        let mut loaded = self.loaded.lock();
        let reload_result = read(&self.path).and_then(|contents| {
            if contents != loaded.contents {
                let roots = Arc::new(parse_roots(&self.path, &contents)?.roots);
                *loaded = LoadedCas { contents, roots };
            }
            Ok(())
        });
        if let Err(error) = reload_result {
            tracing::warn!(%error, "failed to reload the CA file; keeping the previous CAs");
        }
        Arc::clone(&loaded.roots)
    }
}

/// Reads a certificate or key file, rejecting special and oversized files.
///
/// Root may read another user's files while renewing a certificate. That user must not be able to
/// hang the renewal by substituting a named pipe or an endless file.
pub(crate) fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    let invalid = |reason: String| TlsError {
        path: path.to_owned(),
        reason,
    };

    let metadata = fs::metadata(path).map_err(|error| invalid(error.to_string()))?;
    if !metadata.is_file() {
        return Err(invalid("not a regular file".to_owned()));
    }
    if metadata.len() > FILE_BYTES_MAX {
        let reason = format!(
            "file is too large ({} bytes, maximum 4 MiB)",
            metadata.len()
        );
        return Err(invalid(reason));
    }

    fs::read(path).map_err(|error| invalid(error.to_string()))
}

/// The trust anchors in a PEM bundle.
pub(crate) struct ParsedRoots {
    pub(crate) roots: RootCertStore,
    /// Each anchor's validity period, in the same order as `roots`.
    pub(crate) validities: Vec<Validity>,
}

/// Parses a PEM bundle of CA certificates.
pub(crate) fn parse_roots(path: &Path, contents: &[u8]) -> Result<ParsedRoots, TlsError> {
    let mut roots = RootCertStore::empty();
    let mut validities = Vec::new();
    for ca in parse_certificates(path, contents)? {
        validities.push(Validity::from_der(&ca).unwrap_or(Validity::UNLIMITED));
        roots.add(ca).map_err(|error| TlsError {
            path: path.to_owned(),
            reason: format!("invalid CA certificate: {error}"),
        })?;
    }
    Ok(ParsedRoots { roots, validities })
}

/// Rejects an encrypted PEM key, which the parser would misleadingly report as missing.
pub(crate) fn check_unencrypted(path: &Path, contents: &[u8]) -> Result<(), TlsError> {
    let text = String::from_utf8_lossy(contents);
    if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
        return Err(TlsError {
            path: path.to_owned(),
            reason: format!(
                "encrypted keys are not supported; replace the file with the output of: openssl \
                 pkey -in {}",
                path.display()
            ),
        });
    }
    Ok(())
}

/// Parses the certificates in a PEM file, failing if there are none.
pub(crate) fn parse_certificates(
    path: &Path,
    contents: &[u8],
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let error = |reason| TlsError {
        path: path.to_owned(),
        reason,
    };
    let sections = CertificateDer::pem_slice_iter(contents);
    match sections.collect::<Result<Vec<_>, pem::Error>>() {
        Ok(certificates) if certificates.is_empty() => {
            Err(error("no certificates found".to_owned()))
        }
        Ok(certificates) => Ok(certificates),
        Err(cause) => Err(error(format!("invalid PEM file: {cause}"))),
    }
}
