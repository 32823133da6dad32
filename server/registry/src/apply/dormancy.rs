//! Marks unused services as dormant, and wakes them up. A registration also wakes a service.

use crate::apply::expire_leases::dedup_service_events;
use crate::model::command::SetDormant;
use crate::model::outcome::{Outcome, Output};
use crate::model::revision::Position;
use crate::model::state::Registry;

impl Registry {
    pub(crate) fn set_dormant(&mut self, at: Position, request: &SetDormant) -> Output {
        let name = &request.service;
        let is_current = self.service(name).is_some_and(|service| {
            service.revision() == request.from && service.instances.is_empty()
        });
        if !is_current {
            return Output::without_events(Outcome::Recorded);
        }

        let mut events = Vec::new();
        if request.is_dormant {
            events = self.end_abandoned_rollouts(at, name, request.at);
        }

        let canary = self.canary_for_view(name);
        if let Some(service) = self.service_mut(name) {
            service.is_dormant = request.is_dormant;
            service.canary = canary;
            service.revision = at.revision();
            events.extend(service.change_event());
        }

        Output {
            outcome: Outcome::Recorded,
            events: dedup_service_events(events),
        }
    }
}
