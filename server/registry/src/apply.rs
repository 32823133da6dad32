//! Applies commands: one file for each command.

mod address_reuse;
mod allow_source;
mod canary;
mod drains;
mod dry_run;
mod expire_leases;
mod facts;
mod forget;
mod instance_override;
pub mod rebase_revisions;
mod registration;
mod reported_routes;
mod revoke;
mod rollback;
mod rollout;
mod routing;
mod shift;
mod sync_instances;
mod teardown;

use crate::model::command::Command;
use crate::model::event::Event;
use crate::model::history::{ChangeKind, RouteChange};
use crate::model::limits::{HISTORY_MAX, HISTORY_TOTAL_MAX};
use crate::model::name::ServiceName;
use crate::model::outcome::Applied;
use crate::model::outcome::Done;
use crate::model::rejection::Rejection;
use crate::model::revision::Position;
use crate::model::state::Registry;
use std::sync::Arc;

impl Registry {
    /// Applies one committed entry. Its index must be greater than that of the
    /// last entry. The same commands at the same positions create equal
    /// registries.
    ///
    /// Never fails: a command that is rejected changes nothing but
    /// [`Self::applied`] and, if it has a request id, the list of answered
    /// requests.
    pub fn apply(&mut self, at: Position, command: &Command) -> Applied {
        self.skip(at);

        let applied = match self.check_and_execute(at, command) {
            Ok(Done {
                outcome,
                mut events,
            }) => {
                events.extend(self.route_changes(&events));
                self.follow_route_changes(at, &events);
                self.update_canaries(at, command, &outcome, &mut events);
                self.hash_outcome(&outcome, &events);
                Applied {
                    outcome: Ok(outcome),
                    events,
                }
            }
            Err(rejection) => Applied {
                outcome: Err(rejection),
                events: Vec::new(),
            },
        };

        self.limit_history(command);
        applied
    }

    fn check_and_execute(&mut self, at: Position, command: &Command) -> Result<Done, Rejection> {
        if let Some(identity) = command.identity() {
            self.check_identity(identity)?;
        }
        self.execute(at, command)
    }

    /// Returns an event for each history entry that the last command added to a changed service.
    fn route_changes(&self, events: &[Event]) -> Vec<Event> {
        let changed = events.iter().filter_map(|event| match event {
            Event::ServiceChanged(name) | Event::ServiceEnded(name, _) => self.service(name),
            _ => None,
        });

        let is_new = |change: &&Arc<RouteChange>| change.revision == self.applied.revision();
        let changes = changed.flat_map(|service| {
            let routes = service.history().take_while(is_new);
            // A command adds the events of rollout entries itself, because they can come without
            // a new view.
            let others = service.other_changes().take_while(is_new);
            routes.chain(others.filter(|change| change.kind != ChangeKind::Rollout))
        });
        changes.cloned().map(Event::RouteChanged).collect()
    }

    fn execute(&mut self, at: Position, command: &Command) -> Result<Done, Rejection> {
        match command {
            Command::Register(asked) => self.register(at, asked, &[]),
            Command::SetStatus(asked) => self.set_status(at, asked),
            Command::Deregister(asked) => Ok(self.deregister(at, asked)),
            Command::ExpireLeases(asked) => self.expire_leases(at, asked),
            Command::Shift(asked) => self.shift(at, asked),
            Command::Rollback(asked) => self.rollback(at, asked),
            Command::Teardown(asked) => self.teardown(at, asked),
            Command::AdjustInstance(asked) => self.adjust(at, asked),
            Command::RegisterBatch(asked) => self.register(at, &asked.first, &asked.others),
            Command::Forget(asked) => self.forget(at, asked),
            Command::Revoke(asked) => self.revoke(at, asked),
            Command::StartRollout(asked) => self.start_rollout(at, asked),
            Command::UpdateRollout(asked) => self.update_rollout(at, asked),
            Command::MoveRollout(asked) => self.move_rollout(at, asked),
            Command::ConfirmNotification(asked) => self.confirm_notification(at, asked),
            Command::SyncInstances(asked) => self.sync_instances(at, asked),
            Command::AllowSource(asked) => self.allow_source(at, asked),
            Command::RemoveSource(asked) => self.remove_source(at, asked),
            Command::SetClusterVersion(version) => Ok(self.set_cluster_version(*version)),
        }
    }

    /// Keeps fewer changes and requests of each service when there are many services.
    fn limit_history(&mut self, command: &Command) {
        let keep = HISTORY_TOTAL_MAX / self.services.len().max(1);
        if keep >= HISTORY_MAX {
            return;
        }

        let services: Vec<&ServiceName> = match command {
            Command::Shift(asked) => asked.shifts.iter().map(|shift| &shift.service).collect(),
            Command::Rollback(asked) => {
                asked.targets.iter().map(|target| &target.service).collect()
            }
            Command::Teardown(asked) => vec![&asked.service],
            Command::AdjustInstance(asked) => vec![&asked.service],
            Command::StartRollout(asked) => asked
                .canaries
                .iter()
                .map(|canary| &canary.service)
                .collect(),
            Command::UpdateRollout(asked) => vec![&asked.service],
            _ => return,
        };

        for name in services {
            if let Some(service) = self.service_mut(name) {
                service.limit_history(keep);
            }
        }
    }
}
