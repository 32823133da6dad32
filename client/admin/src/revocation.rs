//! Revokes and restores client identities.

use trimtab_client::Error;
use trimtab_client::registry::Retry;
use trimtab_proto::v1 as wire;

use crate::AdminClient;
use crate::admin_client::Author;
use crate::stubs::cluster;

enum Action {
    Revoke { force: bool },
    Restore,
    Undo { force: bool },
}

impl AdminClient {
    /// Revokes an identity, such as `spiffe://trimtab/service/cart`.
    ///
    /// Every replica closes the identity's connections and rejects new ones, any instances it
    /// registered are removed, and its rollouts are paused.
    ///
    /// # Errors
    /// Fails if the identity belongs to this client or a cluster member. Unless `force` is set,
    /// also fails if a service would be left with no ready instances. See also the [common
    /// errors](AdminClient#errors).
    pub async fn revoke(&self, identity: &str, force: bool) -> Result<wire::RevokeResponse, Error> {
        self.update_revocation(identity, Action::Revoke { force })
            .await
    }

    /// Restores a revoked identity for certificates issued from now on. Earlier ones stay revoked.
    ///
    /// # Errors
    /// See the [common errors](AdminClient#errors).
    pub async fn restore(&self, identity: &str) -> Result<wire::RevokeResponse, Error> {
        self.update_revocation(identity, Action::Restore).await
    }

    /// Undoes an identity's latest revocation, so that its existing certificates work again.
    ///
    /// Certificates that an earlier [`restore`](Self::restore) left revoked are only accepted again
    /// if `force` is set.
    ///
    /// # Errors
    /// See the [common errors](AdminClient#errors).
    pub async fn undo_revocation(
        &self,
        identity: &str,
        force: bool,
    ) -> Result<wire::RevokeResponse, Error> {
        self.update_revocation(identity, Action::Undo { force })
            .await
    }

    async fn update_revocation(
        &self,
        identity: &str,
        action: Action,
    ) -> Result<wire::RevokeResponse, Error> {
        let Author { actor, reason } = self.author.clone();
        let request = wire::RevokeRequest {
            identity: identity.to_owned(),
            restore: matches!(action, Action::Restore | Action::Undo { .. }),
            undo: matches!(action, Action::Undo { .. }),
            actor,
            reason,
            force: matches!(
                action,
                Action::Revoke { force: true } | Action::Undo { force: true }
            ),
            started_at_revision: Some(self.fetch_revision("Revoke", self.change_timeout).await?),
        };

        let timeout = self.remaining_timeout("Revoke", self.change_timeout)?;
        self.cluster
            .call("Revoke", Retry::Idempotent, timeout, |channel| {
                let request = request.clone();
                async move { cluster(channel).revoke(request).await }
            })
            .await
    }

    /// Returns the revoked identities in sorted order.
    ///
    /// # Errors
    /// See the [common errors](AdminClient#errors).
    pub async fn revoked(&self) -> Result<Vec<wire::Revocation>, Error> {
        let response = self
            .read("ListRevoked", |channel| async move {
                cluster(channel)
                    .list_revoked(wire::ListRevokedRequest {})
                    .await
            })
            .await?;
        Ok(response.revoked)
    }
}
