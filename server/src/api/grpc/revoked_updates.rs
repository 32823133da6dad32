//! Pushes the revocation list to streaming clients.

use tokio::sync::watch;
use trimtab_proto::v1::RevokedIdentities;
use trimtab_tls::Revocations;

use crate::api::Components;

/// Yields the revocation list when a stream opens and after every change. Contains `None` if TLS is
/// disabled.
#[derive(Debug)]
pub(crate) struct RevokedUpdates(Option<watch::Receiver<Revocations>>);

impl RevokedUpdates {
    pub(crate) fn new(components: &Components) -> RevokedUpdates {
        let mut revoked = components
            .net
            .tls
            .as_ref()
            .map(|tls| tls.credentials.revoked());
        if let Some(revoked) = &mut revoked {
            revoked.mark_changed();
        }
        RevokedUpdates(revoked)
    }

    /// Returns the full revocation list if it has changed since the last call.
    pub(crate) fn take_update(&mut self) -> Option<RevokedIdentities> {
        let revoked = self.0.as_mut()?;
        if !revoked.has_changed().unwrap_or(false) {
            return None;
        }
        let Revocations {
            identities,
            issued_before,
        } = &*revoked.borrow_and_update();
        Some(RevokedIdentities {
            identities: identities.iter().map(ToString::to_string).collect(),
            issued_before: issued_before
                .iter()
                .map(|(identity, at)| (identity.to_string(), *at))
                .collect(),
        })
    }
}
