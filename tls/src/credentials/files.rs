//! Loads and validates the credential files, and decides when to switch to new ones.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{PrivateKeyDer, TrustAnchor};
use rustls::sign::CertifiedKey;

use super::bundle::Bundle;
use super::{
    CA_FILE, CERTIFICATE_FILE, KEY_FILE, LoadedCredentials, PROVIDER, Settings, TlsError, now,
};
use crate::ca_file::{self, ParsedRoots, check_unencrypted, parse_certificates, parse_roots};
use crate::certificate::Certificate;
use crate::path::{self, Usage};

const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Number of consecutive failed reloads before a problem is reported. The files are replaced one at
/// a time, so a single reload can see a new key with the old certificate.
const FAILURES_MIN: u32 = 2;

/// Seconds to wait after a new certificate becomes valid before using it, in case peers' clocks are
/// behind.
const CLOCK_MARGIN_SECONDS: u64 = 5;

/// The active credentials and their reload state.
#[derive(Debug)]
pub(super) struct Files {
    read_at: Instant,
    contents: Contents,
    pub(super) loaded: Arc<LoadedCredentials>,
    /// Set if the last reload failed.
    failure: Option<ReloadFailure>,
    /// When the last deferred certificate becomes valid, in Unix seconds. Used to log each deferral
    /// only once.
    deferred_valid_from: Option<u64>,
}

#[derive(Debug)]
struct ReloadFailure {
    error: TlsError,
    /// Number of consecutive reloads that have failed.
    attempts: u32,
}

/// The raw contents of the credential files.
#[derive(Clone, Debug, Eq, PartialEq)]
struct Contents {
    certificate: Vec<u8>,
    key: Vec<u8>,
    ca: Vec<u8>,
}

impl Files {
    pub(super) fn load(settings: &Settings) -> Result<Files, TlsError> {
        let contents = Contents::read(&settings.directory)?;
        Ok(Files {
            read_at: Instant::now(),
            loaded: Arc::new(contents.parse(settings)?),
            contents,
            failure: None,
            deferred_valid_from: None,
        })
    }

    /// Returns the last reload error once it has persisted for [`FAILURES_MIN`] attempts.
    pub(super) fn problem(&self) -> Option<TlsError> {
        let failure = self.failure.as_ref()?;
        (failure.attempts >= FAILURES_MIN).then(|| failure.error.clone())
    }

    /// Reloads the files, at most once per [`RELOAD_INTERVAL`].
    pub(super) fn refresh(&mut self, settings: &Settings) {
        if self.read_at.elapsed() < RELOAD_INTERVAL {
            return;
        }
        self.read_at = Instant::now();

        match self.reload(settings) {
            Ok(()) => self.failure = None,
            Err(error) => self.record_failure(error),
        }
        self.update_trust();
    }

    fn record_failure(&mut self, error: TlsError) {
        let earlier_attempts = self.failure.as_ref().map_or(0, |failure| failure.attempts);
        let attempts = earlier_attempts.saturating_add(1);
        if attempts == FAILURES_MIN {
            tracing::warn!(%error, "failed to reload certificates; keeping the previous ones");
        }
        self.failure = Some(ReloadFailure { error, attempts });
    }

    /// Stops trusting CAs that are past their grace period. This must happen even if the files are
    /// unchanged or unreadable.
    fn update_trust(&mut self) {
        let loaded = &self.loaded;
        let trusted = loaded
            .bundle
            .trusted_roots(&loaded.ca, loaded.max_grace, now());
        if trusted.roots == loaded.roots.roots {
            return;
        }

        tracing::warn!(
            before = loaded.ca_count(),
            after = trusted.len(),
            "the trusted CAs changed because {CA_FILE} contains an expired CA"
        );
        self.loaded = Arc::new(LoadedCredentials {
            roots: Arc::new(trusted),
            ..LoadedCredentials::clone(loaded)
        });
    }

    fn reload(&mut self, settings: &Settings) -> Result<(), TlsError> {
        let contents = Contents::read(&settings.directory)?;
        if contents == self.contents {
            return Ok(());
        }

        let new = contents.parse(settings)?;

        // If the current certificate is revoked too, the list may just be stale: a revoked client
        // can't learn that its identity was restored until it presents a new certificate.
        let revoked = &settings.revoked;
        if revoked.rejects(&new.certificate) && !revoked.rejects(&self.loaded.certificate) {
            let identity = &new.certificate.identity;
            let reason = format!("this certificate for {identity} was revoked");
            return Err(settings.error(CERTIFICATE_FILE, reason));
        }
        if self.loaded.allows_server_auth && settings.is_server.load(Ordering::Relaxed) {
            new.check_server_auth(&settings.directory)?;
        }

        // Switch to the new certificate `CLOCK_MARGIN_SECONDS` after it becomes valid, so that
        // peers whose clocks are behind don't reject it. Switch sooner if the old certificate
        // expires first, but never before the new one is valid.
        let now = now();
        let old_expiry = self.loaded.certificate.not_after;
        let switch_at = (new.valid_from + CLOCK_MARGIN_SECONDS).min(old_expiry.max(new.valid_from));
        if now < switch_at && contents.certificate != self.contents.certificate {
            return self.defer_certificate(new.valid_from, contents.ca, settings);
        }

        let directory = settings.directory.display();
        let identity = new.identity();
        tracing::info!(%directory, %identity, "loaded new certificate");
        self.contents = contents;
        self.loaded = Arc::new(new);
        Ok(())
    }

    /// Keeps using the old certificate until the new one is valid.
    ///
    /// The new CA bundle takes effect immediately, provided that the old certificate chains to it.
    fn defer_certificate(
        &mut self,
        valid_from: u64,
        ca: Vec<u8>,
        settings: &Settings,
    ) -> Result<(), TlsError> {
        if ca != self.contents.ca {
            let mixed = Contents {
                ca,
                ..self.contents.clone()
            };
            if let Ok(loaded) = mixed.parse(settings) {
                self.contents = mixed;
                self.loaded = Arc::new(loaded);
            }
        }

        let valid_in_s = valid_from.saturating_sub(now());
        if valid_from > self.loaded.certificate.not_after + 1 {
            return Err(settings.error(
                CERTIFICATE_FILE,
                format!(
                    "the new certificate won't be valid for another {valid_in_s} s, by \
                     which time the current one will have expired; check the clocks on this \
                     machine and the CA"
                ),
            ));
        }

        if self.deferred_valid_from.replace(valid_from) != Some(valid_from) {
            let directory = settings.directory.display();
            tracing::info!(%directory, valid_in_s, "waiting for new certificate to become valid");
        }
        Ok(())
    }
}

impl Contents {
    fn read(directory: &Path) -> Result<Contents, TlsError> {
        let read = |name| ca_file::read(&directory.join(name));
        Ok(Contents {
            certificate: read(CERTIFICATE_FILE)?,
            key: read(KEY_FILE)?,
            ca: read(CA_FILE)?,
        })
    }

    fn parse(&self, settings: &Settings) -> Result<LoadedCredentials, TlsError> {
        let directory = &settings.directory;
        let invalid = |reason: String| settings.error(CERTIFICATE_FILE, reason);
        let chain = parse_certificates(&directory.join(CERTIFICATE_FILE), &self.certificate)?;
        let leaf = &chain[0];
        let intermediates = &chain[1..];
        let certificate = Certificate::parse(leaf).map_err(|error| invalid(error.to_string()))?;
        let ParsedRoots { roots, validities } = parse_roots(&directory.join(CA_FILE), &self.ca)?;

        check_unencrypted(&directory.join(KEY_FILE), &self.key)?;
        let key = PrivateKeyDer::from_pem_slice(&self.key)
            .map_err(|error| settings.error(KEY_FILE, format!("no private key found: {error}")))?;
        let key = CertifiedKey::from_der(chain.clone(), key, &PROVIDER).map_err(|error| {
            let reason = match error {
                rustls::Error::InconsistentKeys(_) => {
                    format!("the key does not match {CERTIFICATE_FILE}")
                }
                error => error.to_string(),
            };
            settings.error(KEY_FILE, reason)
        })?;

        let bundle = Bundle::new(&roots, validities);
        let ca_expiry = |ca: &TrustAnchor<'_>| bundle.validity_of(ca).not_after;
        let path_for =
            |usage| path::find_best(leaf, intermediates, &roots, usage, now(), ca_expiry);

        // Verify our own certificate the way peers will, so that a working certificate is never
        // replaced by one that peers would reject.
        let path = path_for(Usage::Client).map_err(|error| invalid(error.to_string()))?;

        let trusted = bundle.trusted_roots(&path.ca, settings.max_grace, now());
        Ok(LoadedCredentials {
            certificate: Certificate {
                not_after: path.validity.not_after,
                ..certificate
            },
            valid_from: path.validity.not_before,
            allows_server_auth: path_for(Usage::Server).is_ok(),
            ca: path.ca,
            key: Arc::new(key.into()),
            bundle,
            roots: Arc::new(trusted),
            max_grace: settings.max_grace,
            revoked: settings.revoked.clone(),
            expired_clients: settings.expired_clients.clone(),
        })
    }
}
