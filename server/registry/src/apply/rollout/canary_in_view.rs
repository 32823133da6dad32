//! Names a rollout's canary in the service's view. This tells callers to send more detailed reports
//! about that group.

use crate::model::command::Command;
use crate::model::event::Event;
use crate::model::name::{GroupName, ServiceName};
use crate::model::outcome::Outcome;
use crate::model::revision::Position;
use crate::model::state::Registry;

impl Registry {
    /// Refreshes the published canary of every service that a command may have affected.
    ///
    /// A rollout can end without a route change. In that case, this function publishes the new view
    /// itself.
    pub(crate) fn update_canaries(
        &mut self,
        at: Position,
        command: &Command,
        outcome: &Outcome,
        events: &mut Vec<Event>,
    ) {
        for name in self.affected_services(command, outcome, events) {
            let canary = self.canary_for_view(&name);
            let is_outdated = self
                .service(&name)
                .is_some_and(|service| service.canary != canary);
            if is_outdated && let Some(service) = self.service_mut(&name) {
                service.canary = canary;
                service.revision = at.revision();
                if let Some(event) = service.change_event()
                    && !events.contains(&event)
                {
                    events.push(event);
                }
            }
        }
    }

    /// Returns the services in any rollout or bake that the command may have changed.
    fn affected_services(
        &self,
        command: &Command,
        outcome: &Outcome,
        events: &[Event],
    ) -> Vec<ServiceName> {
        let rerouted = events.iter().filter_map(|event| match event {
            Event::RouteChanged(change) => Some(&change.service),
            _ => None,
        });

        // Include every service named in a shift, even if it emitted no event. A shift that leaves
        // the weights unchanged still ends the analysis of a shipped release.
        let shifts = match command {
            Command::Shift(request) => &request.shifts[..],
            _ => &[],
        };
        let shifted = shifts.iter().map(|shift| &shift.service);

        let mut rollouts: Vec<_> = rerouted
            .chain(shifted)
            .flat_map(|service| self.rollouts.for_service(service))
            .collect();
        if let Outcome::Rollout { rollout, .. } = outcome {
            rollouts.push(rollout);
        }

        // A rollout reroutes each of its services, so it's listed once for each.
        rollouts.sort_by_key(|rollout| rollout.id);
        rollouts.dedup_by_key(|rollout| rollout.id);
        rollouts
            .into_iter()
            .flat_map(|rollout| &rollout.canaries)
            .map(|canary| canary.service.clone())
            .collect()
    }

    /// Returns the group under analysis, once its rollout or bake has taken its first step.
    pub(crate) fn canary_for_view(&self, service: &ServiceName) -> Option<GroupName> {
        let mut rollouts = self.rollouts.for_service(service);
        let analyzed =
            rollouts.find(|rollout| rollout.is_under_analysis() && rollout.step().is_some())?;
        Some(analyzed.canary(service)?.group.clone())
    }
}
