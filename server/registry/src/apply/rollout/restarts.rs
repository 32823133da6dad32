//! Records instances that exit without draining during canary analysis.
//!
//! An exit is either reported by a supervisor or source, or inferred when the instance becomes
//! SUSPECT or a new process registers its ID. The record is removed if a SUSPECT process turns out
//! to be alive.

use std::sync::Arc;
use std::time::Duration;

use crate::model::command::{Register, SyncedInstance};
use crate::model::instance::Status;
use crate::model::name::{InstanceId, ServiceName};
use crate::model::rollout::{Canary, Exit, Restart, Rollout};
use crate::model::state::Registry;

/// Maximum number of restarts stored per canary. This is several times the number of restarts that
/// triggers a rollback.
const RESTARTS_MAX: usize = 128;

impl Registry {
    /// Records an instance's exit. The instance must still be registered.
    pub(crate) fn record_restart(&mut self, service: &ServiceName, id: &InstanceId, exit: Exit) {
        if let Some(restart) = self.new_restart(service, id, exit) {
            self.edit_restarts(service, |restarts| {
                let index = restarts.partition_point(|other| other.exit.at <= exit.at);
                restarts.insert(index, restart);
                restarts.drain(..restarts.len().saturating_sub(RESTARTS_MAX));
            });
        }
    }

    /// Removes the exit inferred for a SUSPECT instance that turned out to be alive.
    pub(crate) fn retract_restart(&mut self, service: &ServiceName, id: &InstanceId) {
        let Some((_, canary)) = self.analyzed_canary(service) else {
            return;
        };

        let last = canary
            .restarts
            .iter()
            .rposition(|restart| restart.instance == *id);
        if let Some(last) = last
            && canary.restarts[last].exit.code.is_none()
        {
            self.edit_restarts(service, |restarts| drop(restarts.remove(last)));
        }
    }

    /// Records a restart if a new process takes over `id`. If the old process is re-registering
    /// instead, removes the restart that was recorded for it.
    ///
    /// Must be called before the new instance is inserted.
    pub(crate) fn record_registration(&mut self, request: &Register, id: &InstanceId) {
        if self.analyzed_canary(&request.service).is_none() {
            return;
        }

        let before = self
            .service(&request.service)
            .and_then(|service| service.instance(id));
        match before {
            Some(before) if before.process_id != request.instance.process_id => {
                let exit = Exit {
                    at: request.at,
                    code: None,
                };
                self.record_restart(&request.service, id, exit);
            }
            // The same process is re-registering and wasn't SUSPECT, so there is nothing to
            // retract.
            Some(before) if before.suspect_since().is_none() => {}
            // The process only lost its lease and never actually exited.
            _ if request.instance.first_lease.is_some() => {
                self.retract_restart(&request.service, id)
            }
            _ => {}
        }
    }

    /// Returns a synced instance's last exit, if a rollout still needs to record it.
    pub(crate) fn unrecorded_exit(
        &self,
        service: &ServiceName,
        instance: &SyncedInstance,
    ) -> Option<Exit> {
        if instance.status == Status::Draining {
            return None;
        }

        let restart = self.new_restart(service, &instance.id, instance.last_exit?)?;
        Some(restart.exit)
    }

    /// Builds the record for an exit, unless it's a duplicate or isn't relevant to any rollout.
    fn new_restart(&self, service: &ServiceName, id: &InstanceId, exit: Exit) -> Option<Restart> {
        let (rollout, canary) = self.analyzed_canary(service)?;
        let service = self.service(service)?;
        let instance = service.instance(id)?;
        let restart = Restart {
            instance: id.clone(),
            is_canary: *instance.group() == canary.group,
            exit,
        };

        // Sources keep resending each instance's last exit, so an exit evicted from a full list
        // could be recorded again. To prevent that, a full list only accepts exits newer than its
        // oldest entry.
        let since = match canary.restarts.first() {
            Some(oldest) if canary.restarts.len() >= RESTARTS_MAX => {
                oldest.exit.at.saturating_add(Duration::from_millis(1))
            }
            _ => rollout.started_at,
        };

        let is_new = exit.at >= since
            && instance.suspect_since().is_none()
            && !canary.restarts.contains(&restart);
        let is_compared = restart.is_canary || canary.controls.contains(instance.group());
        (is_new && is_compared && !service.is_leaving(instance)).then_some(restart)
    }

    fn analyzed_canary(&self, service: &ServiceName) -> Option<(&Rollout, &Canary)> {
        let rollout = self.rollouts.under_analysis(service)?;
        Some((rollout, rollout.canary(service)?))
    }

    /// Modifies a canary's restart list without bumping the rollout's revision.
    ///
    /// A new revision invalidates any transition that the leader has proposed. If each restart
    /// bumped the revision, a crash-looping canary could block its own rollback.
    fn edit_restarts(&mut self, service: &ServiceName, edit: impl FnOnce(&mut Vec<Restart>)) {
        let Some((rollout, _)) = self.analyzed_canary(service) else {
            return;
        };

        let mut rollout = rollout.clone();
        if let Some(canary) = rollout
            .canaries
            .iter_mut()
            .find(|canary| canary.service == *service)
        {
            edit(&mut canary.restarts);
        }
        self.rollouts.store(Arc::new(rollout));
    }
}
