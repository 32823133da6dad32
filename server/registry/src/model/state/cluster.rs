//! Access to the cluster history and the revocation list.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use crate::model::cluster_changes::{CertificateExpiry, ClusterChange};
use crate::model::command::Change;
use crate::model::limits::HISTORY_MAX;
use crate::model::rejection::Rejection;
use crate::model::revision::Position;
use crate::model::state::Registry;
use crate::model::text::Identity;
use crate::model::timestamp::Timestamp;

impl Registry {
    /// Returns recent cluster-wide changes, newest first.
    pub fn cluster_changes(&self) -> impl Iterator<Item = &Arc<ClusterChange>> {
        self.cluster.changes.iter().rev()
    }

    /// Returns the revoked identities, each with the change that revoked it.
    pub fn revoked(&self) -> &BTreeMap<Identity, Arc<ClusterChange>> {
        &self.cluster.revoked
    }

    /// Returns the restored identities, each with the time before which its certificates stay
    /// revoked.
    pub fn restored(&self) -> &BTreeMap<Identity, Timestamp> {
        &self.cluster.restored
    }

    /// Returns the recorded certificate expiries, sorted by identity.
    pub fn certificates(&self) -> impl Iterator<Item = (&Identity, &CertificateExpiry)> {
        self.cluster.certificates.iter()
    }

    /// Returns the recorded expiry of an identity's latest certificate.
    pub fn certificate(&self, identity: &Identity) -> Option<&CertificateExpiry> {
        self.cluster.certificates.get(identity)
    }

    /// Checks that `identity` hasn't been revoked.
    ///
    /// Closing a revoked client's connections isn't enough, because a lagging or restarting replica
    /// keeps serving the client until it has applied the revocation.
    ///
    /// # Errors
    ///
    /// Fails if the identity, or any of its DNS names, is revoked.
    pub fn check_identity(&self, identity: &Identity) -> Result<(), Rejection> {
        let is_revoked = |name: Cow<'_, str>| self.revoked().contains_key(&*name);
        if identity.names().any(is_revoked) {
            Err(Rejection::Revoked(identity.clone()))
        } else {
            Ok(())
        }
    }

    /// Appends a change to the cluster history.
    pub fn record(&mut self, change: ClusterChange) -> Arc<ClusterChange> {
        let change = Arc::new(change);
        let changes = &mut Arc::make_mut(&mut self.cluster).changes;
        if changes.len() >= HISTORY_MAX {
            changes.pop_front();
        }
        changes.push_back(Arc::clone(&change));
        change
    }

    pub(crate) fn record_cluster_change(
        &mut self,
        at: Position,
        description: String,
        change: &Change,
    ) -> Arc<ClusterChange> {
        self.record(ClusterChange {
            revision: at.revision(),
            at: change.at,
            description,
            author: change.author.clone(),
            reason: change.reason.clone(),
            removed_replica: None,
        })
    }
}
