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
}

impl AdminClient {
    /// Revokes an identity, such as `spiffe://trimtab/service/cart`.
    ///
    /// Every replica closes the identity's connections and rejects new ones, and any instances it
    /// registered are removed.
    ///
    /// # Errors
    /// Fails if the identity belongs to this client or a cluster member. Unless `force` is set,
    /// also fails if a service would be left with no ready instances. See also the [common
    /// errors](AdminClient#errors).
    pub async fn revoke(&self, identity: &str, force: bool) -> Result<wire::RevokeResponse, Error> {
        self.update_revocation(identity, Action::Revoke { force })
            .await
    }

    /// Restores a revoked identity. Returns `false` if it wasn't revoked.
    ///
    /// # Errors
    /// See the [common errors](AdminClient#errors).
    pub async fn restore(&self, identity: &str) -> Result<bool, Error> {
        let response = self.update_revocation(identity, Action::Restore).await?;
        Ok(response.changed)
    }

    async fn update_revocation(
        &self,
        identity: &str,
        action: Action,
    ) -> Result<wire::RevokeResponse, Error> {
        let Author { actor, reason } = self.author.clone();
        let request = wire::RevokeRequest {
            identity: identity.to_owned(),
            restore: matches!(action, Action::Restore),
            actor,
            reason,
            force: matches!(action, Action::Revoke { force: true }),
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
