//! Gives a restored registry later revisions, so that callers accept its views.

use std::sync::Arc;

use thiserror::Error;

use crate::model::name::ServiceName;
use crate::model::revision::Position;
use crate::model::state::Registry;

/// The error for a position that the registry has already passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("the registry has applied entry {} and cannot continue at entry {}", .applied.index, .requested.index)]
pub struct RebaseError {
    /// The requested position.
    pub requested: Position,
    /// The last entry that the registry applied.
    pub applied: Position,
}

impl Registry {
    /// Moves the registry to the position `at`, and sets the revision of each service
    /// to it.
    ///
    /// Use this for a state from a backup. Changes after the backup are lost, but callers and
    /// instances may know their revisions. Those revisions are below `at`, and are not used again.
    ///
    /// Callers ignore views that are older than their own, so the revision of each service must
    /// grow. These revisions stay the same:
    /// - routes: a change that expects a lost route is refused;
    /// - the history: `rollback --to` and repeated requests still find their change;
    /// - the creation of groups: it distinguishes a group from a later group with the same name;
    /// - leases: an instance whose lease was lost registers again.
    ///
    /// Operator requests that started before `at` are refused, unless the
    /// registry knows their answers. It does not know the requests that were
    /// answered after the backup. For the same reason, live rollouts are paused.
    ///
    /// # Errors
    /// `at` is not after the last applied entry. Nothing changed.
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

    /// Marks all instances SUSPECT until they renew their leases, or their source sends them.
    ///
    /// Use this for a state from a backup: instances may have stopped since the
    /// backup.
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
