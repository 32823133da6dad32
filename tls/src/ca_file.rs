//! CAs of a file that may change.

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

/// The maximum size of a certificate file. A bundle of all public CAs has 200 KB.
const FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// The CAs of servers that do not belong to the cluster. Such servers are verified by host name.
#[derive(Debug)]
pub struct CaFile {
    path: PathBuf,
    /// The newest valid contents.
    loaded: Mutex<LoadedCas>,
}

#[derive(Debug)]
struct LoadedCas {
    /// The bytes of the file, to notice a change without parsing it.
    contents: Vec<u8>,
    roots: Arc<RootCertStore>,
}

impl CaFile {
    /// Reads CAs in PEM format.
    pub fn load(path: &Path) -> Result<CaFile, TlsError> {
        let contents = read(path)?;
        let roots = Arc::new(roots(path, &contents)?.0);
        Ok(CaFile {
            path: path.to_owned(),
            loaded: Mutex::new(LoadedCas { contents, roots }),
        })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The settings for a connection. Reads the file again, and uses the earlier CAs if it is not
    /// valid.
    pub fn client_config(&self) -> Result<ClientConfig, rustls::Error> {
        let builder = ClientConfig::builder_with_provider(Arc::clone(&PROVIDER))
            .with_protocol_versions(&[&TLS13])?;
        let verifier = ServerVerifier {
            roots: self.current(),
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

    fn current(&self) -> Arc<RootCertStore> {
        let mut loaded = self.loaded.lock();
        let changed = read(&self.path).and_then(|contents| {
            if contents != loaded.contents {
                let roots = Arc::new(roots(&self.path, &contents)?.0);
                *loaded = LoadedCas { contents, roots };
            }
            Ok(())
        });
        if let Err(error) = changed {
            tracing::warn!(%error, "the CA file cannot be used; the earlier CAs stay in use");
        }
        Arc::clone(&loaded.roots)
    }
}

/// Reads one of the files of a certificate. A renewal by root reads files of other users, so it
/// must not wait for a named pipe, or read without end.
pub(crate) fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    let invalid = |reason: String| TlsError {
        path: path.to_owned(),
        reason,
    };

    let metadata = fs::metadata(path).map_err(|error| invalid(error.to_string()))?;
    if !metadata.is_file() {
        return Err(invalid("it is not a regular file".to_owned()));
    }
    if metadata.len() > FILE_BYTES_MAX {
        let rule = format!("it has {} bytes, and may have 4 MiB", metadata.len());
        return Err(invalid(rule));
    }

    fs::read(path).map_err(|error| invalid(error.to_string()))
}

/// The CAs of a PEM file, and their validities in the same order.
pub(crate) fn roots(
    path: &Path,
    contents: &[u8],
) -> Result<(RootCertStore, Vec<Validity>), TlsError> {
    let mut roots = RootCertStore::empty();
    let mut validities = Vec::new();
    for ca in certificates(path, contents)? {
        validities.push(Validity::from_der(&ca).unwrap_or(Validity::UNLIMITED));
        roots.add(ca).map_err(|error| TlsError {
            path: path.to_owned(),
            reason: format!("it has an invalid CA: {error}"),
        })?;
    }
    Ok((roots, validities))
}

/// Refuses a PEM key with a password. The parser would only report that it finds no key.
pub(crate) fn check_unencrypted(path: &Path, contents: &[u8]) -> Result<(), TlsError> {
    let text = String::from_utf8_lossy(contents);
    if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
        return Err(TlsError {
            path: path.to_owned(),
            reason: format!(
                "the key has a password. Replace the file with the output of: openssl pkey -in {}",
                path.display()
            ),
        });
    }
    Ok(())
}

/// The certificates of a PEM file; at least one.
pub(crate) fn certificates(
    path: &Path,
    contents: &[u8],
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let error = |reason| TlsError {
        path: path.to_owned(),
        reason,
    };
    let found = CertificateDer::pem_slice_iter(contents);
    match found.collect::<Result<Vec<_>, pem::Error>>() {
        Ok(found) if found.is_empty() => Err(error("it has no certificate".to_owned())),
        Ok(found) => Ok(found),
        Err(cause) => Err(error(format!("it is not a PEM file: {cause}"))),
    }
}
