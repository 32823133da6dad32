//! The certificate, the key and the trusted CAs of a process: three files of a directory, which may
//! change.
//!
//! The files are read when a connection is made, at most once a second. File notifications miss the
//! changes of symbolic links that Kubernetes makes.

use std::collections::HashSet;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use parking_lot::{Mutex, MutexGuard};
use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, ServerName, TrustAnchor, UnixTime};
use rustls::server::{NoServerSessionStorage, VerifierBuilderError, WebPkiClientVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::sync::watch;

use self::bundle::Bundle;
pub use self::bundle::CaId;
use self::files::Files;
use crate::certificate::{Certificate, CertificateChain, CertificateError, Identity, Validity};
pub use crate::directory::{CA_FILE, CERTIFICATE_FILE, KEY_FILE, TlsError};
use crate::path::{self, Usage};
use crate::provider::PROVIDER;
use crate::verify::{ClientVerifier, Expected, ExpiredClients, Revoked, ServerVerifier};

mod bundle;
mod files;

/// The environment variable that names the directory.
pub const TLS_ENV_VAR: &str = "TRIMTAB_TLS";

/// How long an expired certificate is still accepted for some requests, at most.
pub const GRACE_MAX: Duration = Duration::from_secs(72 * 3_600);

/// The time that it takes to give all processes another CA, at most.
const CA_RENEWAL_TIME: Duration = Duration::from_secs(90 * 86_400);

/// Maximum size of a TLS record, in bytes. Larger buffers do not stay in the cache of the
/// processor.
const RECORD_BYTES: usize = 4_096;

/// Why rustls rejected the settings for an accepted connection.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ServerConfigError {
    #[error(transparent)]
    Protocol(#[from] rustls::Error),
    #[error(transparent)]
    Verifier(#[from] VerifierBuilderError),
}

/// The files of a directory. Cheap to clone. Clones share what was read.
#[derive(Clone, Debug)]
pub struct Credentials {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    settings: Settings,
    files: Mutex<Files>,
}

/// What does not depend on the contents of the files.
#[derive(Debug)]
struct Settings {
    directory: PathBuf,
    max_grace: Duration,
    revoked: Revoked,
    expired: ExpiredClients,
    /// Whether the process accepts connections with these files.
    is_server: AtomicBool,
}

/// Valid contents of the files.
#[derive(Clone, Debug)]
pub struct LoadedCredentials {
    /// The certificate of this process. Its `not_after` is the expiry of its path to a CA, which is
    /// earlier than its own if an intermediate CA expires first.
    certificate: Certificate,
    /// When the path of the certificate to a CA becomes valid, in seconds since 1970.
    valid_from: u64,
    allows_server_auth: bool,
    /// The CA that the certificate chains to.
    ca: TrustAnchor<'static>,
    key: Arc<SingleCertAndKey>,
    bundle: Bundle,
    /// The trusted CAs in `bundle`. When they change over time, a new `LoadedCredentials` replaces this one.
    roots: Arc<RootCertStore>,
    max_grace: Duration,
    revoked: Revoked,
    expired: ExpiredClients,
}

/// The current time, in seconds since 1970.
pub fn now() -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    now.unwrap_or_default().as_secs()
}

impl Credentials {
    /// Reads `tls.crt`, `tls.key` and `ca.crt` of `directory`. An expired certificate is no error.
    pub fn load(directory: &Path, max_grace: Duration) -> Result<Credentials, TlsError> {
        let settings = Settings {
            directory: directory.to_owned(),
            max_grace,
            revoked: Revoked::default(),
            expired: ExpiredClients::default(),
            is_server: AtomicBool::new(false),
        };
        let files = Mutex::new(Files::load(&settings)?);
        let inner = Arc::new(Inner { settings, files });
        Ok(Credentials { inner })
    }

    /// Reads the files of the directory that `TRIMTAB_TLS` names. `None`: it is not set, or empty.
    pub fn from_env() -> Result<Option<Credentials>, TlsError> {
        let directory = std::env::var_os(TLS_ENV_VAR).filter(|directory| !directory.is_empty());
        let load = |directory: OsString| Credentials::load(directory.as_ref(), GRACE_MAX);
        directory.map(load).transpose()
    }

    /// The newest valid contents of the files.
    pub fn current(&self) -> Arc<LoadedCredentials> {
        Arc::clone(&self.files().loaded)
    }

    /// As [`Credentials::current`], for a process that accepts connections. From now on, a
    /// certificate that is only for clients does not replace one for servers.
    pub fn current_for_server(&self) -> Arc<LoadedCredentials> {
        self.inner.settings.is_server.store(true, Ordering::Relaxed);
        self.current()
    }

    /// Why changed files are not used. Returns `None` if the newest files are in use.
    pub fn problem(&self) -> Option<TlsError> {
        self.files().problem()
    }

    /// Refuses clients and servers with these identities from now on, and no others.
    pub fn set_revoked(&self, identities: HashSet<Identity>) {
        self.inner.settings.revoked.set(identities);
    }

    /// Whether clients and servers with this identity are refused.
    pub fn is_revoked(&self, identity: &Identity) -> bool {
        self.inner.settings.revoked.contains(identity)
    }

    /// The revoked identities. The receiver notices their changes.
    pub fn revoked(&self) -> watch::Receiver<HashSet<Identity>> {
        self.inner.settings.revoked.subscribe()
    }

    /// The clients that tried to connect within the last minutes, with a certificate whose grace
    /// period is over. Each has its identity and the expiry of its certificate, in seconds since
    /// 1970. Revoked clients are left out, because they need no new certificate.
    pub fn expired_clients(&self) -> Vec<(Identity, u64)> {
        let mut expired = self.inner.settings.expired.recent();
        expired.retain(|(identity, _)| !self.is_revoked(identity));
        expired
    }

    pub fn directory(&self) -> &Path {
        &self.inner.settings.directory
    }

    fn files(&self) -> MutexGuard<'_, Files> {
        let mut files = self.inner.files.lock();
        files.refresh(&self.inner.settings);
        files
    }
}

impl Settings {
    fn error(&self, file: &str, reason: String) -> TlsError {
        let path = self.directory.join(file);
        TlsError { path, reason }
    }
}

impl LoadedCredentials {
    /// The certificate of this process.
    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    pub fn identity(&self) -> &Identity {
        &self.certificate.identity
    }

    /// The first second in which others accept the certificate, in seconds since 1970.
    pub fn valid_from(&self) -> u64 {
        self.valid_from
    }

    /// Checks that clients accept the certificate as that of a server. `directory` is for the
    /// error.
    pub fn check_server_auth(&self, directory: &Path) -> Result<(), TlsError> {
        if self.allows_server_auth {
            return Ok(());
        }
        Err(TlsError {
            path: directory.join(CERTIFICATE_FILE),
            reason: Usage::Server.missing().to_string(),
        })
    }

    /// Parses the certificate of the other side, which was verified for `usage`. The `not_after` of
    /// the result is the expiry of its path to a CA.
    pub(crate) fn peer_certificate(
        &self,
        chain: &[CertificateDer<'_>],
        usage: Usage,
    ) -> io::Result<Certificate> {
        let parts = chain.split_first().ok_or(CertificateError::Encoding);
        let (leaf, intermediates) = parts.map_err(io::Error::other)?;
        let mut certificate = Certificate::parse(leaf).map_err(io::Error::other)?;

        // The search for the path verifies the signatures again. It is needed only in the rare case
        // that an intermediate CA expires before the certificate.
        if path::expiries(leaf, intermediates).len() > 1 {
            let path = path::best(leaf, intermediates, &self.roots, usage, now(), |_| 0);
            certificate.not_after = path.map_err(io::Error::other)?.validity.not_after;
        }
        Ok(certificate)
    }

    /// The number of trusted CAs.
    pub fn ca_count(&self) -> usize {
        self.roots.len()
    }

    /// Whether these files trust every CA that `earlier` trusts.
    pub fn trusts_all_cas_of(&self, earlier: &LoadedCredentials) -> bool {
        let mut cas = earlier.roots.roots.iter();
        cas.all(|ca| self.roots.roots.contains(ca))
    }

    /// The public keys of all CAs in `ca.crt`, including expired ones.
    pub fn ca_keys(&self) -> impl Iterator<Item = &[u8]> {
        let cas = self.bundle.cas();
        cas.map(|ca| ca.0.subject_public_key_info.as_ref())
    }

    /// The CA that an already verified client chains to.
    pub fn issuing_ca(&self, client: &CertificateChain) -> Option<CaId> {
        let find =
            |anchor: &TrustAnchor<'static>| self.bundle.cas().find(|ca| *ca.0 == *anchor).cloned();
        // Searching for the path verifies the signatures again, so avoid it in the common case.
        if let [only] = self.roots.roots.as_slice() {
            return find(only);
        }

        let (leaf, intermediates) = client.0.split_first()?;
        let expiry = |ca: &TrustAnchor<'_>| self.bundle.validity_of(ca).not_after;
        let path = path::best(
            leaf,
            intermediates,
            &self.roots,
            Usage::Client,
            now(),
            expiry,
        );
        find(&path.ok()?.ca)
    }

    /// When `ca` expires, in seconds since 1970, if it is due for renewal and has a successor.
    pub fn retiring_ca_expiry(&self, ca: &CaId) -> Option<u64> {
        let validity = self.bundle.validity_of(&ca.0);
        let is_retiring =
            now() >= renewal_due(validity) && self.bundle.outlasts(validity.not_after);
        is_retiring.then_some(validity.not_after)
    }

    /// Whether a client with these certificates could connect now.
    pub fn accepts(&self, client: &CertificateChain) -> bool {
        let Some((certificate, intermediates)) = client.0.split_first() else {
            return false;
        };
        let allow_anonymous = false;
        let Ok(verifier) = self.client_verifier(allow_anonymous, &Arc::default()) else {
            return false;
        };

        let verified = verifier.verify(certificate, intermediates, UnixTime::now());
        verified.is_ok()
    }

    /// The expiry of the CA that has signed the certificate, in seconds since 1970.
    pub fn ca_not_after(&self) -> u64 {
        self.bundle.validity_of(&self.ca).not_after
    }

    /// The time from which all processes should trust the next CA, in seconds since 1970.
    ///
    /// Returns `u64::MAX` if nothing is due: this process trusts the next CA already, and its
    /// certificate does not outlast the current CA.
    pub fn ca_renewal_due(&self) -> u64 {
        let ca = self.bundle.validity_of(&self.ca);
        if self.bundle.outlasts(ca.not_after) && self.certificate.not_after <= ca.not_after {
            return u64::MAX;
        }
        renewal_due(ca)
    }

    /// The settings for a connection to a server that must prove `expected`.
    pub fn client_config(&self, expected: Expected) -> Result<ClientConfig, rustls::Error> {
        let verifier = ServerVerifier {
            roots: Arc::clone(&self.roots),
            expected,
            max_grace: self.max_grace,
            revoked: self.revoked.clone(),
            provider: Arc::clone(&PROVIDER),
        };
        let builder = ClientConfig::builder_with_provider(Arc::clone(&PROVIDER))
            .with_protocol_versions(&[&TLS13])?;
        let mut config = builder
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_cert_resolver(Arc::clone(&self.key) as _);

        // A resumed connection would keep the identity of an earlier certificate.
        config.resumption = Resumption::disabled();
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(config)
    }

    /// The settings for one accepted connection.
    ///
    /// `protocols` are offered with ALPN. With `allow_anonymous`, clients without a certificate are
    /// accepted. `rejected_identity` receives the identity of the client if its certificate has
    /// expired or was revoked.
    pub(crate) fn server_config(
        &self,
        protocols: &[&str],
        allow_anonymous: bool,
        rejected_identity: &Arc<OnceLock<Identity>>,
    ) -> Result<ServerConfig, ServerConfigError> {
        // `ClientVerifier` refuses expired and revoked certificates only with TLS 1.3.
        let mut config = ServerConfig::builder_with_provider(Arc::clone(&PROVIDER))
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(self.client_verifier(allow_anonymous, rejected_identity)?)
            .with_cert_resolver(Arc::clone(&self.key) as _);

        // Sessions are not resumed, because that would skip the verification of the client.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        config.max_fragment_size = Some(RECORD_BYTES);
        config.alpn_protocols = protocols
            .iter()
            .map(|name| name.as_bytes().to_vec())
            .collect();
        Ok(config)
    }

    fn client_verifier(
        &self,
        allow_anonymous: bool,
        rejected_identity: &Arc<OnceLock<Identity>>,
    ) -> Result<Arc<ClientVerifier>, VerifierBuilderError> {
        let roots = Arc::clone(&self.roots);
        let mut builder = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&PROVIDER));
        if allow_anonymous {
            builder = builder.allow_unauthenticated();
        }

        Ok(Arc::new(ClientVerifier {
            inner: builder.build()?,
            max_grace: self.max_grace,
            revoked: self.revoked.clone(),
            expired: self.expired.clone(),
            verdict: OnceLock::new(),
            rejected_identity: Arc::clone(rejected_identity),
        }))
    }
}

/// When a CA becomes due for renewal, in seconds since 1970.
fn renewal_due(ca: Validity) -> u64 {
    ca.not_after - (ca.lifetime() / 3).min(CA_RENEWAL_TIME.as_secs())
}

/// Whether a certificate can have this name: a DNS name, also `*.NAME`, or an IP address.
pub fn is_host(name: &str) -> bool {
    ServerName::try_from(name.strip_prefix("*.").unwrap_or(name)).is_ok()
}

/// The name of a server for TLS. Hosts that are neither a DNS name nor an IP address cannot be
/// verified by name.
pub fn server_name(host: &str) -> ServerName<'static> {
    let host = host.trim_start_matches('[').trim_end_matches(']');
    match ServerName::try_from(host.to_owned()) {
        Ok(name) => name,
        Err(_) => ServerName::from(std::net::IpAddr::from([0, 0, 0, 0])),
    }
}
