//! Records the instances that end without a drain while their rollout is judged.
//!
//! An instance has ended if its supervisor or its source says so, if another process registers its
//! id, or if it becomes SUSPECT. If a SUSPECT process returns, its record is removed.

use std::sync::Arc;
use std::time::Duration;

use crate::model::command::{Register, SyncedInstance};
use crate::model::instance::Status;
use crate::model::name::{InstanceId, ServiceName};
use crate::model::rollout::{Canary, Exit, Restart, Rollout};
use crate::model::state::Registry;

/// The number of restarts that a canary stores. It is several times what a rollback needs.
const RESTARTS_MAX: usize = 128;

impl Registry {
    /// Records the end of an instance that is still registered.
    pub(crate) fn record_restart(&mut self, service: &ServiceName, id: &InstanceId, exit: Exit) {
        if let Some(restart) = self.new_restart(service, id, exit) {
            self.edit_restarts(service, |restarts| {
                let index = restarts.partition_point(|other| other.exit.at <= exit.at);
                restarts.insert(index, restart);
                restarts.drain(..restarts.len().saturating_sub(RESTARTS_MAX));
            });
        }
    }

    /// Records that the process of a SUSPECT instance still runs.
    pub(crate) fn forget_restart(&mut self, service: &ServiceName, id: &InstanceId) {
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

    /// Records a restart if a new process takes over an id, and forgets one if the old process
    /// returns. It must run before the instance with this id is added.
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
            // The same process registers again and was not SUSPECT, so no end was recorded.
            Some(before) if before.suspect_since().is_none() => {}
            // The process has only lost its lease, so its recorded end was not one.
            _ if request.instance.first_lease.is_some() => {
                self.forget_restart(&request.service, id)
            }
            _ => {}
        }
    }

    /// The last end of a synced instance, if a rollout counts it and does not have it yet.
    pub(crate) fn new_exit(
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

    /// The record for the end of an instance. `None` if no rollout counts this end, or if it is
    /// recorded already.
    fn new_restart(&self, service: &ServiceName, id: &InstanceId, exit: Exit) -> Option<Restart> {
        let (rollout, canary) = self.analyzed_canary(service)?;
        let service = self.service(service)?;
        let instance = service.instance(id)?;
        let restart = Restart {
            instance: id.clone(),
            is_canary: *instance.group() == canary.group,
            exit,
        };

        // A source repeats the last end of each instance, also an end that was dropped from the
        // full list. So that it is not recorded again, an end must then be newer than the oldest
        // one kept.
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

    /// Changes the restarts of a service's canary. The rollout keeps its revision, because a move
    /// of the leader is refused if the revision has changed. Otherwise a crash loop could block all
    /// moves, also the rollback.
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
