//! A process's certificate, key and trusted CAs, reloaded automatically from a directory.
//!
//! Kubernetes updates the files by swapping a symlink, which file watchers miss. The files are
//! therefore reread on use, at most once per second. If a reload fails, the previous credentials
//! stay in use.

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
use crate::revocations::Revocations;
use crate::verify::{ClientVerifier, Expected, ExpiredClients, Revoked, ServerVerifier};

mod bundle;
mod files;

/// The environment variable that points to the certificate directory.
pub const TLS_ENV_VAR: &str = "TRIMTAB_TLS";

/// Maximum grace period, during which an expired certificate is still accepted for some requests.
pub const GRACE_MAX: Duration = Duration::from_secs(72 * 3_600);

/// Maximum lead time for rolling out a new CA before the current one expires.
const CA_RENEWAL_LEAD_MAX: Duration = Duration::from_secs(90 * 86_400);

/// Maximum TLS record size, kept small so that buffers stay in the CPU cache.
const RECORD_BYTES_MAX: usize = 4_096;

/// An error building the rustls server configuration.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ServerConfigError {
    #[error(transparent)]
    Protocol(#[from] rustls::Error),
    #[error(transparent)]
    Verifier(#[from] VerifierBuilderError),
}

/// A handle to the credentials in a directory. Clones are cheap and share the same state.
#[derive(Clone, Debug)]
pub struct Credentials {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    settings: Settings,
    files: Mutex<Files>,
}

/// State that persists across reloads.
#[derive(Debug)]
struct Settings {
    directory: PathBuf,
    max_grace: Duration,
    revoked: Revoked,
    expired_clients: ExpiredClients,
    /// Whether these credentials are used to accept connections.
    is_server: AtomicBool,
}

/// A validated snapshot of the credential files.
#[derive(Clone, Debug)]
pub struct LoadedCredentials {
    /// Our own certificate, with `not_after` lowered if an intermediate CA expires first.
    certificate: Certificate,
    /// When the certificate chain becomes valid, in Unix seconds.
    valid_from: u64,
    allows_server_auth: bool,
    /// The CA that the certificate chains to.
    ca: TrustAnchor<'static>,
    key: Arc<SingleCertAndKey>,
    bundle: Bundle,
    /// The CAs in `bundle` that are currently trusted. When that set changes, the whole
    /// `LoadedCredentials` is replaced.
    roots: Arc<RootCertStore>,
    max_grace: Duration,
    revoked: Revoked,
    expired_clients: ExpiredClients,
}

/// Returns the current time in Unix seconds.
pub fn now() -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    now.unwrap_or_default().as_secs()
}

impl Credentials {
    /// Loads `tls.crt`, `tls.key` and `ca.crt` from `directory`.
    ///
    /// # Errors
    ///
    /// Fails if a file is unreadable or invalid. An expired certificate isn't an error.
    pub fn load(directory: &Path, max_grace: Duration) -> Result<Credentials, TlsError> {
        let settings = Settings {
            directory: directory.to_owned(),
            max_grace,
            revoked: Revoked::default(),
            expired_clients: ExpiredClients::default(),
            is_server: AtomicBool::new(false),
        };
        let files = Mutex::new(Files::load(&settings)?);
        let inner = Arc::new(Inner { settings, files });
        Ok(Credentials { inner })
    }

    /// Loads the directory in `TRIMTAB_TLS`, or returns `None` if the variable is unset or empty.
    pub fn from_env() -> Result<Option<Credentials>, TlsError> {
        let directory = std::env::var_os(TLS_ENV_VAR).filter(|directory| !directory.is_empty());
        let load = |directory: OsString| Credentials::load(directory.as_ref(), GRACE_MAX);
        directory.map(load).transpose()
    }

    /// Returns the latest valid credentials, reloading the files if necessary.
    pub fn current(&self) -> Arc<LoadedCredentials> {
        Arc::clone(&self.refresh_files().loaded)
    }

    /// Like [`Credentials::current`], but for accepting connections.
    ///
    /// After this is called, reloads won't replace a server certificate with a client-only one.
    pub fn current_for_server(&self) -> Arc<LoadedCredentials> {
        self.inner.settings.is_server.store(true, Ordering::Relaxed);
        self.current()
    }

    /// Returns the error that is preventing a reload, if any.
    pub fn problem(&self) -> Option<TlsError> {
        self.refresh_files().problem()
    }

    /// Replaces the revocation list, which applies to both clients and servers.
    pub fn set_revoked(&self, revocations: Revocations) {
        self.inner.settings.revoked.set(revocations);
    }

    /// Returns whether `identity` is revoked.
    pub fn is_revoked(&self, identity: &Identity) -> bool {
        self.inner.settings.revoked.contains(identity)
    }

    /// Returns whether `certificate` is revoked, even if its identity no longer is.
    pub fn rejects(&self, certificate: &Certificate) -> bool {
        self.inner.settings.revoked.rejects(certificate)
    }

    /// Subscribes to the revocation list.
    pub fn revoked(&self) -> watch::Receiver<Revocations> {
        self.inner.settings.revoked.subscribe()
    }

    /// Returns the clients rejected in the last few minutes because their grace period had ended.
    ///
    /// Each identity is paired with its certificate's expiry in Unix seconds. Revoked clients are
    /// omitted, since they don't need a new certificate.
    pub fn expired_clients(&self) -> Vec<(Identity, u64)> {
        let mut expired = self.inner.settings.expired_clients.recent();
        expired.retain(|(identity, _)| !self.is_revoked(identity));
        expired
    }

    pub fn directory(&self) -> &Path {
        &self.inner.settings.directory
    }

    /// Reloads the files if a reload is due, and returns them locked.
    fn refresh_files(&self) -> MutexGuard<'_, Files> {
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
    /// Returns this process's certificate.
    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    pub fn identity(&self) -> &Identity {
        &self.certificate.identity
    }

    /// Returns when the certificate chain becomes valid, in Unix seconds.
    pub fn valid_from(&self) -> u64 {
        self.valid_from
    }

    /// Checks that the certificate allows server authentication. `directory` is only used in the
    /// error.
    pub fn check_server_auth(&self, directory: &Path) -> Result<(), TlsError> {
        if self.allows_server_auth {
            return Ok(());
        }
        Err(TlsError {
            path: directory.join(CERTIFICATE_FILE),
            reason: Usage::Server.missing_usage_error().to_string(),
        })
    }

    /// Parses a peer certificate that has already been verified for `usage`.
    ///
    /// The result's `not_after` is lowered if an intermediate CA expires first.
    pub(crate) fn peer_certificate(
        &self,
        chain: &[CertificateDer<'_>],
        usage: Usage,
    ) -> io::Result<Certificate> {
        let parts = chain.split_first().ok_or(CertificateError::Encoding);
        let (leaf, intermediates) = parts.map_err(io::Error::other)?;
        let mut certificate = Certificate::parse(leaf).map_err(io::Error::other)?;

        // The certificate is only usable until the first expiry on its path to a trusted CA. If any
        // intermediate CA expires before the leaf (`expiries` then has more than one entry), build
        // that path and use its expiry. Otherwise, the leaf's own expiry is already correct, so
        // avoid building the path, which would verify every signature again.
        if path::expiries(leaf, intermediates).len() > 1 {
            let path = path::find_best(leaf, intermediates, &self.roots, usage, now(), |_| 0);
            certificate.not_after = path.map_err(io::Error::other)?.validity.not_after;
        }
        Ok(certificate)
    }

    /// Returns the number of trusted CAs.
    pub fn ca_count(&self) -> usize {
        self.roots.len()
    }

    /// Returns whether these credentials trust every CA that `earlier` does.
    pub fn trusts_all_cas_of(&self, earlier: &LoadedCredentials) -> bool {
        let mut cas = earlier.roots.roots.iter();
        cas.all(|ca| self.roots.roots.contains(ca))
    }

    /// Returns the public keys of all CAs in `ca.crt`, including expired ones.
    pub fn ca_keys(&self) -> impl Iterator<Item = &[u8]> {
        let cas = self.bundle.cas();
        cas.map(|ca| ca.0.subject_public_key_info.as_ref())
    }

    /// Returns the CA that an already verified client chains to.
    pub fn issuing_ca(&self, client: &CertificateChain) -> Option<CaId> {
        let find =
            |anchor: &TrustAnchor<'static>| self.bundle.cas().find(|ca| *ca.0 == *anchor).cloned();
        // Usually only one CA is trusted, so it must be the issuer. This avoids a path search,
        // which would verify the signatures again.
        if let [only] = self.roots.roots.as_slice() {
            return find(only);
        }

        let (leaf, intermediates) = client.0.split_first()?;
        let expiry = |ca: &TrustAnchor<'_>| self.bundle.validity_of(ca).not_after;
        let path = path::find_best(
            leaf,
            intermediates,
            &self.roots,
            Usage::Client,
            now(),
            expiry,
        );
        find(&path.ok()?.ca)
    }

    /// Returns when `ca` expires, in Unix seconds, if it's due for renewal and has a successor.
    pub fn retiring_ca_expiry(&self, ca: &CaId) -> Option<u64> {
        let validity = self.bundle.validity_of(&ca.0);
        let is_retiring =
            now() >= renewal_due(validity) && self.bundle.has_ca_expiring_after(validity.not_after);
        is_retiring.then_some(validity.not_after)
    }

    /// Returns whether a client presenting this chain would currently be accepted.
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

    /// Returns when this certificate's CA expires, in Unix seconds.
    pub fn ca_not_after(&self) -> u64 {
        self.bundle.validity_of(&self.ca).not_after
    }

    /// Returns when the issuing CA is due for replacement, in Unix seconds. By then, `ca.crt`
    /// should include a CA that expires later.
    ///
    /// Returns `u64::MAX` if nothing is due: `ca.crt` already includes such a CA, and this
    /// process's certificate expires no later than the CA that issued it.
    pub fn ca_renewal_due(&self) -> u64 {
        let ca = self.bundle.validity_of(&self.ca);
        if self.bundle.has_ca_expiring_after(ca.not_after)
            && self.certificate.not_after <= ca.not_after
        {
            return u64::MAX;
        }
        renewal_due(ca)
    }

    /// Builds a client configuration that requires the server to authenticate as `expected`.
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

        // Disable session resumption, because a resumed connection would keep the identity from an
        // earlier certificate.
        config.resumption = Resumption::disabled();
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(config)
    }

    /// Builds the server configuration for a single connection.
    ///
    /// `protocols` are offered through ALPN, and `allow_anonymous` makes client certificates
    /// optional. If the client's certificate is expired or revoked, its identity is stored in
    /// `rejected_identity`.
    pub(crate) fn server_config(
        &self,
        protocols: &[&str],
        allow_anonymous: bool,
        rejected_identity: &Arc<OnceLock<Identity>>,
    ) -> Result<ServerConfig, ServerConfigError> {
        // TLS 1.3 is required because `ClientVerifier` doesn't enforce expiry or revocation on 1.2.
        let mut config = ServerConfig::builder_with_provider(Arc::clone(&PROVIDER))
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(self.client_verifier(allow_anonymous, rejected_identity)?)
            .with_cert_resolver(Arc::clone(&self.key) as _);

        // Disable session resumption, which would skip client verification.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        config.max_fragment_size = Some(RECORD_BYTES_MAX);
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
            expired_clients: self.expired_clients.clone(),
            verdict: OnceLock::new(),
            rejected_identity: Arc::clone(rejected_identity),
        }))
    }
}

/// Returns when a CA becomes due for renewal, in Unix seconds.
fn renewal_due(ca: Validity) -> u64 {
    ca.not_after - (ca.lifetime() / 3).min(CA_RENEWAL_LEAD_MAX.as_secs())
}

/// Returns whether `name` is a valid DNS name, wildcard (`*.NAME`) or IP address.
pub fn is_host(name: &str) -> bool {
    ServerName::try_from(name.strip_prefix("*.").unwrap_or(name)).is_ok()
}

/// Converts `host` to a TLS server name.
///
/// An invalid host is replaced with a placeholder address. Such a server can't be verified by
/// hostname.
pub fn server_name(host: &str) -> ServerName<'static> {
    let host = host.trim_start_matches('[').trim_end_matches(']');
    match ServerName::try_from(host.to_owned()) {
        Ok(name) => name,
        Err(_) => ServerName::from(std::net::IpAddr::from([0, 0, 0, 0])),
    }
}
