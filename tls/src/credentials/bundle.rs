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
pub(super) struct Bundle(Vec<(CaId, Validity)>);

impl Bundle {
    /// Creates a bundle. `validities` must be in the same order as `roots`.
    pub(super) fn new(roots: &RootCertStore, validities: Vec<Validity>) -> Bundle {
        let cas = roots.roots.iter().map(|ca| CaId(Arc::new(ca.clone())));
        Bundle(cas.zip(validities).collect())
    }

    pub(super) fn cas(&self) -> impl Iterator<Item = &CaId> {
        self.0.iter().map(|(ca, _)| ca)
    }

    /// Returns a CA's validity period, using its last-expiring certificate if it has several.
    pub(super) fn validity_of(&self, anchor: &TrustAnchor<'_>) -> Validity {
        self.0
            .iter()
            .filter(|(ca, _)| *ca.0 == *anchor)
            .map(|(_, validity)| *validity)
            .max_by_key(|validity| validity.not_after)
            .unwrap_or(Validity::UNLIMITED)
    }

    /// Returns whether any CA expires after `time`.
    pub(super) fn outlasts(&self, time: u64) -> bool {
        self.0.iter().any(|(_, validity)| validity.not_after > time)
    }

    /// Returns the CAs to trust at `now`, dropping those past their grace period.
    ///
    /// Two exceptions prevent a lockout. Nothing is dropped unless some CA is still valid, and
    /// `own_ca` is always kept. Without the latter, adding a new CA to a cluster running on an
    /// expired one would make its replicas reject each other.
    pub(super) fn trusted(
        &self,
        own_ca: &TrustAnchor<'_>,
        max_grace: Duration,
        now: u64,
    ) -> RootCertStore {
        let has_valid_ca = self
            .0
            .iter()
            .any(|(_, validity)| (validity.not_before..=validity.not_after).contains(&now));

        let trusted = self.0.iter().filter(|(ca, validity)| {
            let grace = validity.lifetime().min(max_grace.as_secs());
            now <= validity.not_after.saturating_add(grace) || !has_valid_ca || *ca.0 == *own_ca
        });
        RootCertStore {
            roots: trusted.map(|(ca, _)| TrustAnchor::clone(&ca.0)).collect(),
        }
    }
}
