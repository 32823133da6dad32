//! Applies operator drains to instances.

use crate::apply::drains::DrainLifetime;
use crate::apply::routing::check_expected_revision;
use crate::model::command::{AdjustInstance, Adjustment};
use crate::model::event::Event;
use crate::model::history::ChangeKind;
use crate::model::instance::Instance;
use crate::model::name::GroupName;
use crate::model::notice::{NextStep, Notice, Verb};
use crate::model::outcome::{Effect, Outcome, Output};
use crate::model::rejection::{Missing, Rejection, percent};
use crate::model::request_record::{Operation, RequestRecord};
use crate::model::revision::{Position, Revision};
use crate::model::service::Service;
use crate::model::state::Registry;

impl Registry {
    pub(crate) fn adjust(
        &mut self,
        at: Position,
        request: &AdjustInstance,
    ) -> Result<Output, Rejection> {
        let operation = Operation::Adjust(request.instance.clone(), request.adjustment);
        let operations = [(&request.service, operation)];

        let replay = |registry: &Self, earlier: &RequestRecord| {
            let service = registry
                .service(&request.service)
                .ok_or_else(|| Missing::Service(request.service.clone()))?;
            Ok(Outcome::Adjusted {
                revision: service.revision,
                instance: service.instance(&request.instance).cloned(),
                warnings: service.superseded_warning(earlier).into_iter().collect(),
            })
        };

        let execute = |registry: &mut Self| registry.execute_adjustment(at, request);
        self.execute_once(at, &request.change, &operations, replay, execute)
    }

    fn execute_adjustment(
        &mut self,
        at: Position,
        request: &AdjustInstance,
    ) -> Result<Output, Rejection> {
        let id = &request.instance;
        let service = self
            .service_mut(&request.service)
            .ok_or_else(|| Missing::Service(request.service.clone()))?;

        // A drain can outlast its instance, so an undrain does not need a registered instance.
        let ends_drain =
            request.adjustment == Adjustment::Undrain && service.drains.contains_key(id);
        if service.instance(id).is_none() && !ends_drain {
            return Err(Rejection::NotFound(Missing::Instance {
                service: request.service.clone(),
                instance: id.clone(),
            }));
        }
        check_expected_revision(service, request.expected)?;

        let is_drain = matches!(
            request.adjustment,
            Adjustment::Drain(_) | Adjustment::DrainProcess(_)
        );
        if is_drain && !request.change.force {
            let description = format!("instance {id}");
            service.check_ready_without(&description, |instance| instance.id() == id)?;
        }

        let events = service.adjust(at.revision(), request)?;
        let instance = service.instance(id).cloned();
        let warnings = instance
            .iter()
            .flat_map(|instance| readiness_warnings(service, instance));
        let outcome = Outcome::Adjusted {
            revision: service.revision,
            warnings: warnings.collect(),
            instance,
        };
        Ok(Output { outcome, events })
    }
}

impl Service {
    /// Applies an adjustment and records it in the history. Returns no events for a no-op.
    fn adjust(&mut self, at: Revision, request: &AdjustInstance) -> Result<Vec<Event>, Rejection> {
        let id = &request.instance;
        let (kind, is_changed) = match request.adjustment {
            Adjustment::Drain(duration) => {
                let lifetime = duration.map_or(DrainLifetime::Indefinite, DrainLifetime::Timed);
                let effect = self.drain(id, lifetime, &request.change)?;
                (ChangeKind::Drain, effect == Effect::Changed)
            }
            Adjustment::DrainProcess(process) => {
                let effect = self.drain(id, DrainLifetime::Process(process), &request.change)?;
                (ChangeKind::Drain, effect == Effect::Changed)
            }
            Adjustment::Undrain => (ChangeKind::Undrain, self.drains.remove(id).is_some()),
        };
        if !is_changed {
            return Ok(Vec::new());
        }

        let is_drained = self.drains.contains_key(id);
        let lease_event = self.edit_instance(id, |instance| {
            instance.force_drained = is_drained;
        });

        self.revision = at;
        self.record_change(at, kind, id.to_string(), &request.change);
        Ok(lease_event.into_iter().chain(self.change_event()).collect())
    }
}

/// Warns if the service, or the instance's weighted group, has no ready instances left.
fn readiness_warnings(service: &Service, instance: &Instance) -> Vec<Notice> {
    let group = instance.group();
    let tallies = service.tally();
    let serving = service
        .route()
        .map(|route| service.destination(route, &tallies).groups)
        .unwrap_or_default();
    if serving.is_empty() {
        let name = service.name();
        let id = instance.id();
        let text = format!("{name} has no ready instances, so all requests will fail");
        let undrain = NextStep::new("To undrain the instance", Verb::Undrain);
        return vec![Notice::new(text, undrain.service(name).target(id))];
    }

    let weight = service.weight(group);
    if weight == 0 || serving.contains(&group) {
        return Vec::new();
    }

    let serving: Vec<&str> = serving.into_iter().map(GroupName::as_str).collect();
    let text = format!(
        "group {group} has a weight of {}% but no ready instances, so its traffic goes to {}",
        percent(weight),
        serving.join(", ")
    );
    vec![text.into()]
}
