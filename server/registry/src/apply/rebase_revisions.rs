//! Advances a restored registry's revisions so that callers accept its views.

use std::sync::Arc;

use thiserror::Error;

use crate::model::name::ServiceName;
use crate::model::revision::Position;
use crate::model::state::Registry;

/// The error returned when the target position isn't ahead of the last applied entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("the registry has already applied entry {}, so it cannot resume at entry {}", .applied.index, .requested.index)]
pub struct RebaseError {
    /// The requested position.
    pub requested: Position,
    /// The last entry that the registry applied.
    pub applied: Position,
}

impl Registry {
    /// Advances the registry and every service's revision to `at` after restoring a backup.
    ///
    /// Callers may have seen revisions newer than the backup, and they ignore views older than
    /// their own. `at` must therefore be above every lost revision. Other revisions are preserved:
    ///
    /// - Route revisions, so that a change that expects a lost route is rejected.
    /// - History entries, so that `rollback --to` and retries can still find them.
    /// - Group creation revisions, which distinguish groups with the same name.
    /// - Leases. An instance whose lease was lost simply registers again.
    ///
    /// Because there is no record of what happened after the backup, live rollouts are paused.
    /// Operator requests that started before `at` are rejected unless the backup contains their
    /// result.
    ///
    /// # Errors
    ///
    /// Fails without making changes if `at` isn't after the last applied entry.
    pub fn rebase_revisions(&mut self, at: Position) -> Result<(), RebaseError> {
        let applied = self.applied();
        if at.index <= applied.index {
            return Err(RebaseError {
                requested: at,
                applied,
            });
        }

        self.skip(at);
        Arc::make_mut(&mut self.cluster).requests_since = at.revision();
        self.pause_restored_rollouts(at);

        for service in self.service_names() {
            let canary = self.canary_for_view(&service);
            if let Some(service) = self.service_mut(&service) {
                service.canary = canary;
                service.revision = at.revision();
                service.requests_since = at.revision();
                service.expect_reports();
            }
        }
        Ok(())
    }

    /// Marks every instance SUSPECT until it renews its lease or is synced again.
    ///
    /// Call this after restoring a backup, whose instances may no longer be running.
    pub fn suspect_all(&mut self) {
        let since = self.applied().revision();
        for service in self.service_names() {
            let Some(service) = self.service_mut(&service) else {
                continue;
            };
            for instance in service.instances.iter_mut() {
                Arc::make_mut(instance).suspect_since = since;
            }
        }
    }

    fn service_names(&self) -> Vec<ServiceName> {
        self.services()
            .map(|service| service.name.clone())
            .collect()
    }
}
