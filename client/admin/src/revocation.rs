//! Revokes identities, so that no replica accepts their connections.

use trimtab_client::Error;
use trimtab_client::registry::Retry;
use trimtab_proto::v1 as wire;

use crate::AdminClient;
use crate::stubs::cluster;

impl AdminClient {
    /// Revokes an identity, for example `spiffe://trimtab/service/cart`. All replicas close its
    /// connections, and refuse new ones. The instances that it registered are removed. If a service
    /// then has no ready instance, this needs `force`.
    ///
    /// # Errors
    /// The registry refuses to revoke the identity of this client or of a member, and a change that
    /// needs `force`. [`AdminClient`] lists the errors.
    pub async fn revoke(&self, identity: &str, force: bool) -> Result<wire::RevokeResponse, Error> {
        self.set_revoked(identity, false, force).await
    }

    /// Accepts a revoked identity again. Returns false if it was not revoked.
    ///
    /// # Errors
    /// [`AdminClient`] lists the errors.
    pub async fn restore(&self, identity: &str) -> Result<bool, Error> {
        Ok(self.set_revoked(identity, true, false).await?.changed)
    }

    async fn set_revoked(
        &self,
        identity: &str,
        restore: bool,
        force: bool,
    ) -> Result<wire::RevokeResponse, Error> {
        let (actor, reason) = self.author.clone();
        let request = wire::RevokeRequest {
            identity: identity.to_owned(),
            restore,
            actor,
            reason,
            force,
            started_at_revision: Some(self.start_revision("Revoke", self.change_timeout).await?),
        };

        let timeout = self.remaining_timeout("Revoke", self.change_timeout)?;
        self.cluster
            .call("Revoke", Retry::Idempotent, timeout, |channel| {
                let request = request.clone();
                async move { cluster(channel).revoke(request).await }
            })
            .await
    }

    /// Returns the revoked identities, sorted.
    ///
    /// # Errors
    /// [`AdminClient`] lists the errors.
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
