//! The list of revoked identities and certificates.

use std::collections::{HashMap, HashSet};

use crate::certificate::{Certificate, Identity};

/// The certificates to reject. An entry for a DNS name covers every certificate that includes it.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Revocations {
    /// Identities whose certificates are all revoked.
    pub identities: HashSet<Identity>,
    /// Identities whose certificates are revoked if they were issued before this Unix time.
    pub issued_before: HashMap<Identity, u64>,
}

impl Revocations {
    /// Returns whether all of an identity's certificates are revoked.
    pub(crate) fn contains(&self, identity: &Identity) -> bool {
        self.identities.contains(identity)
            || identity
                .names()
                .any(|name| self.identities.contains(&name.as_str().into()))
    }

    pub(crate) fn rejects(&self, certificate: &Certificate) -> bool {
        let is_too_old = |name: String| {
            let cutoff = self.issued_before.get(&name.as_str().into());
            cutoff.is_some_and(|cutoff| certificate.issued_at < *cutoff)
        };
        self.contains(&certificate.identity) || certificate.identity.names().any(is_too_old)
    }
}
