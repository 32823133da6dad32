//! Reads and checks the three files, and decides when changed files replace those in use.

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
use crate::ca_file::{self, certificates, check_unencrypted, roots};
use crate::certificate::Certificate;
use crate::path::{self, Usage};

const READ_INTERVAL: Duration = Duration::from_secs(1);

/// The number of failed readings after which a problem is reported. The three files are replaced
/// one after another, so a single reading may find a new key beside the old certificate.
const FAILURES_MIN: u32 = 2;

/// How long a new certificate must be valid before it replaces a valid one, in seconds. Other
/// clocks may be behind.
const CLOCK_MARGIN: u64 = 5;

/// The files that are in use.
#[derive(Debug)]
pub(super) struct Files {
    read_at: Instant,
    contents: Contents,
    pub(super) loaded: Arc<LoadedCredentials>,
    /// The last error, and the number of consecutive readings that have failed.
    problem: Option<(TlsError, u32)>,
    /// The beginning of the last certificate that had to wait, so that the log names it once.
    announced: Option<u64>,
}

/// The contents of the three files.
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
            problem: None,
            announced: None,
        })
    }

    /// Why changed files are not used.
    pub(super) fn problem(&self) -> Option<TlsError> {
        let (error, failures) = self.problem.as_ref()?;
        (*failures >= FAILURES_MIN).then(|| error.clone())
    }

    /// Reads the files again, unless they were read just before.
    pub(super) fn refresh(&mut self, settings: &Settings) {
        if self.read_at.elapsed() < READ_INTERVAL {
            return;
        }
        self.read_at = Instant::now();

        let failures = self.problem.as_ref().map_or(0, |(_, failures)| *failures);
        let error = self.reload(settings).err();
        self.problem = error.map(|error| (error, failures.saturating_add(1)));
        if let Some((error, FAILURES_MIN)) = &self.problem {
            tracing::warn!(%error, "the certificate files cannot be used; the earlier ones stay in use");
        }

        self.update_trust();
    }

    /// Applies CA expiry, which must take effect even if the files are unchanged or unreadable.
    fn update_trust(&mut self) {
        let loaded = &self.loaded;
        let trusted = loaded.bundle.trusted(&loaded.ca, loaded.max_grace, now());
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
        let read = Contents::read(&settings.directory)?;
        if read == self.contents {
            return Ok(());
        }

        let new = read.parse(settings)?;
        if self.loaded.allows_server_auth && settings.is_server.load(Ordering::Relaxed) {
            new.check_server_auth(&settings.directory)?;
        }

        // Others would refuse a certificate that is not valid yet by their clock. So the switch
        // waits for `CLOCK_MARGIN`, but the margin ends when the old certificate expires.
        let now = now();
        let old_expiry = self.loaded.certificate.not_after;
        let switch_at = (new.valid_from + CLOCK_MARGIN).min(old_expiry.max(new.valid_from));
        if now < switch_at && read.certificate != self.contents.certificate {
            return self.wait_for(new.valid_from, read.ca, settings);
        }

        let directory = settings.directory.display();
        let identity = new.identity();
        tracing::info!(%directory, %identity, "new certificate in use");
        self.contents = read;
        self.loaded = Arc::new(new);
        Ok(())
    }

    /// Keeps the old certificate while the new one is not valid yet. The new CAs are used at once,
    /// if they accept the old certificate.
    fn wait_for(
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
                    "it is not valid yet: it begins in {valid_in_s} s, after the end of the certificate in use. Check the clocks of this machine and of the CA"
                ),
            ));
        }

        if self.announced.replace(valid_from) != Some(valid_from) {
            let directory = settings.directory.display();
            tracing::info!(%directory, valid_in_s, "the new certificate is used when it is valid");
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
        let chain = certificates(&directory.join(CERTIFICATE_FILE), &self.certificate)?;
        let leaf = &chain[0];
        let intermediates = &chain[1..];
        let certificate = Certificate::parse(leaf).map_err(|error| invalid(error.to_string()))?;
        let (roots, validities) = roots(&directory.join(CA_FILE), &self.ca)?;

        check_unencrypted(&directory.join(KEY_FILE), &self.key)?;
        let key = PrivateKeyDer::from_pem_slice(&self.key)
            .map_err(|error| settings.error(KEY_FILE, format!("it has no private key: {error}")))?;
        let key = CertifiedKey::from_der(chain.clone(), key, &PROVIDER).map_err(|error| {
            let reason = match error {
                rustls::Error::InconsistentKeys(_) => {
                    format!("it is not the key of {CERTIFICATE_FILE}")
                }
                error => error.to_string(),
            };
            settings.error(KEY_FILE, reason)
        })?;

        let bundle = Bundle::new(&roots, validities);
        let ca_expiry = |ca: &TrustAnchor<'_>| bundle.validity_of(ca).not_after;
        let path_for = |usage| path::best(leaf, intermediates, &roots, usage, now(), ca_expiry);

        // The certificate is checked as other processes will check it, since they trust the same
        // CAs. A certificate that they would refuse must not replace one that works.
        let path = path_for(Usage::Client).map_err(|error| invalid(error.to_string()))?;
        if settings.revoked.contains(&certificate.identity) {
            let identity = certificate.identity;
            return Err(invalid(format!("its identity {identity} was revoked")));
        }

        let trusted = bundle.trusted(&path.ca, settings.max_grace, now());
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
            expired: settings.expired.clone(),
        })
    }
}
