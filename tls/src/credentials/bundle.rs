//! The CAs in `ca.crt`, and which of them are trusted at a given time.
//!
//! webpki ignores a trust anchor's validity period, so CA expiry is enforced here.

use std::sync::Arc;
use std::time::Duration;

use rustls::RootCertStore;
use rustls::pki_types::TrustAnchor;

use crate::certificate::Validity;

/// Identifies a CA by its name and key, which stay the same when its certificate is reissued.
#[derive(Clone, Debug)]
pub struct CaId(pub(super) Arc<TrustAnchor<'static>>);

/// Every certificate in `ca.crt`, including expired ones.
#[derive(Clone, Debug)]
pub(super) struct Bundle {
    certificates: Vec<CaCertificate>,
}

#[derive(Clone, Debug)]
struct CaCertificate {
    ca: CaId,
    validity: Validity,
}

impl Bundle {
    /// Creates a bundle. `validities` must be in the same order as `roots`.
    pub(super) fn new(roots: &RootCertStore, validities: Vec<Validity>) -> Bundle {
        let cas = roots.roots.iter().map(|ca| CaId(Arc::new(ca.clone())));
        let certificates = cas
            .zip(validities)
            .map(|(ca, validity)| CaCertificate { ca, validity })
            .collect();
        Bundle { certificates }
    }

    pub(super) fn cas(&self) -> impl Iterator<Item = &CaId> {
        self.certificates.iter().map(|cert| &cert.ca)
    }

    /// Returns a CA's validity period, using its last-expiring certificate if it has several.
    pub(super) fn validity_of(&self, anchor: &TrustAnchor<'_>) -> Validity {
        self.certificates
            .iter()
            .filter(|cert| *cert.ca.0 == *anchor)
            .map(|cert| cert.validity)
            .max_by_key(|validity| validity.not_after)
            .unwrap_or(Validity::UNLIMITED)
    }

    /// Returns whether any CA expires after the given time.
    pub(super) fn has_ca_expiring_after(&self, unix_seconds: u64) -> bool {
        self.certificates
            .iter()
            .any(|cert| cert.validity.not_after > unix_seconds)
    }

    /// Returns the CAs to trust at `now` (in Unix seconds), dropping those past their grace period.
    ///
    /// Two exceptions prevent a lockout:
    ///
    /// - If no CA is currently valid, every CA is kept.
    /// - `own_ca`, which issued this process's certificate, is always kept. Otherwise, adding a new
    ///   CA to a cluster whose CA has expired would make the replicas reject each other.
    pub(super) fn trusted_roots(
        &self,
        own_ca: &TrustAnchor<'_>,
        max_grace: Duration,
        now: u64,
    ) -> RootCertStore {
        let has_valid_ca = self
            .certificates
            .iter()
            .any(|cert| (cert.validity.not_before..=cert.validity.not_after).contains(&now));

        let trusted = self
            .certificates
            .iter()
            .filter(|CaCertificate { ca, validity }| {
                let grace = validity.lifetime().min(max_grace.as_secs());
                let is_within_grace = now <= validity.not_after.saturating_add(grace);
                is_within_grace || !has_valid_ca || *ca.0 == *own_ca
            });
        RootCertStore {
            roots: trusted.map(|cert| TrustAnchor::clone(&cert.ca.0)).collect(),
        }
    }
}
