//! Revokes identities, so that no replica accepts their connections.

use serde::Serialize;
use trimtab_client::Error;
use trimtab_client::registry::Retry;
use trimtab_proto::v1 as wire;

use crate::AdminClient;
use crate::cluster_status::ClusterChange;
use crate::convert::cluster::cluster_change;
use crate::stubs::cluster;

/// A revoked identity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Revocation {
    /// The identity.
    pub identity: String,
    /// The change that revoked it.
    pub change: ClusterChange,
}

/// What a revocation ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Revoked {
    /// False if the identity was revoked before.
    pub changed: bool,
    /// The number of connections that were closed.
    pub connections: u32,
    /// The number of instances that were removed.
    pub instance_count: u32,
    /// The first 100 of them, as `SERVICE/ID`.
    pub instances: Vec<String>,
    /// Whether the identity is that of a replica.
    pub is_replica: bool,
}

impl AdminClient {
    /// Revokes an identity, for example `spiffe://trimtab/service/cart`. All replicas close its
    /// connections, and refuse new ones. The instances that it registered are removed. If a service
    /// then has no ready instance, this needs `force`.
    pub async fn revoke(&self, identity: &str, force: bool) -> Result<Revoked, Error> {
        let answer = self.set_revoked(identity, false, force).await?;
        Ok(Revoked {
            changed: answer.changed,
            connections: answer.connections,
            instance_count: answer.instance_count,
            instances: answer.instances,
            is_replica: answer.is_replica,
        })
    }

    /// Accepts a revoked identity again. Returns false if it was not revoked.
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
        };
        let deadline = self.time_for("Revoke", self.change_deadline)?;
        self.cluster
            .call("Revoke", Retry::Idempotent, deadline, |channel| {
                let request = request.clone();
                async move { cluster(channel).revoke(request).await }
            })
            .await
    }

    /// Returns the revoked identities, sorted.
    pub async fn revoked(&self) -> Result<Vec<Revocation>, Error> {
        let answer = self
            .read("ListRevoked", |channel| async move {
                cluster(channel)
                    .list_revoked(wire::ListRevokedRequest {})
                    .await
            })
            .await?;
        let revoked = answer.revoked.into_iter().map(|revocation| Revocation {
            identity: revocation.identity,
            change: cluster_change(revocation.change.unwrap_or_default()),
        });
        Ok(revoked.collect())
    }
}
