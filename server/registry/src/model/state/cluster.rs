//! The history of the cluster and its revoked identities.

use crate::model::cluster_changes::ClusterChange;
use crate::model::command::Change;
use crate::model::limits::HISTORY_MAX;
use crate::model::rejection::Rejection;
use crate::model::revision::Position;
use crate::model::state::Registry;
use crate::model::text::Identity;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

impl Registry {
    /// The last changes that belong to no service, newest first.
    pub fn cluster_changes(&self) -> impl Iterator<Item = &Arc<ClusterChange>> {
        self.cluster.changes.iter().rev()
    }

    /// The revoked identities, each with the change that revoked it.
    pub fn revoked(&self) -> &BTreeMap<Identity, Arc<ClusterChange>> {
        &self.cluster.revoked
    }

    /// Refuses a change by a revoked identity. To close the client's connections is not enough:
    /// they end only when their replica has applied the revocation, and a replica that starts or
    /// was paused applies it late.
    ///
    /// # Errors
    /// The identity is revoked.
    pub fn check_identity(&self, identity: &Identity) -> Result<(), Rejection> {
        let is_revoked = |name: Cow<'_, str>| self.revoked().contains_key(&*name);
        if identity.names().any(is_revoked) {
            Err(Rejection::Revoked(identity.clone()))
        } else {
            Ok(())
        }
    }

    /// Adds an applied change to the history of the cluster.
    pub fn record(&mut self, change: ClusterChange) -> Arc<ClusterChange> {
        let change = Arc::new(change);
        let changes = &mut Arc::make_mut(&mut self.cluster).changes;
        if changes.len() >= HISTORY_MAX {
            changes.pop_front();
        }
        changes.push_back(Arc::clone(&change));
        change
    }

    pub(crate) fn record_at(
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
        })
    }
}
