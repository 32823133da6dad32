//! Drains and capacities that operators set on instances.

use crate::apply::routing::expect;
use crate::model::answered_request::{AnsweredRequest, Asked};
use crate::model::command::{AdjustInstance, Adjustment};
use crate::model::event::Event;
use crate::model::history::ChangeKind;
use crate::model::instance::Instance;
use crate::model::name::GroupName;
use crate::model::notice::{NextStep, Notice, Verb};
use crate::model::outcome::Done;
use crate::model::outcome::Outcome;
use crate::model::rejection::{Missing, Rejection, percent};
use crate::model::revision::{Position, Revision};
use crate::model::service::Service;
use crate::model::state::Registry;

impl Registry {
    pub(crate) fn adjust(
        &mut self,
        at: Position,
        asked: &AdjustInstance,
    ) -> Result<Done, Rejection> {
        let content = Asked::Adjust(asked.instance.clone(), asked.adjustment);
        let request = [(&asked.service, content)];

        let repeat = |registry: &Self, earlier: &AnsweredRequest| {
            let service = registry
                .service(&asked.service)
                .ok_or_else(|| Missing::Service(asked.service.clone()))?;
            Ok(Outcome::Adjusted {
                revision: service.revision,
                instance: service.instance(&asked.instance).cloned(),
                warnings: service.replaced_since(earlier).into_iter().collect(),
            })
        };

        let carry_out = |registry: &mut Self| registry.set_on_instance(at, asked);
        self.answer_once(at, &asked.change, &request, repeat, carry_out)
    }

    fn set_on_instance(&mut self, at: Position, asked: &AdjustInstance) -> Result<Done, Rejection> {
        let id = &asked.instance;
        let service = self
            .service_mut(&asked.service)
            .ok_or_else(|| Missing::Service(asked.service.clone()))?;

        // A drain can outlast its instance, so an undrain does not need a registered instance.
        let ends_drain = asked.adjustment == Adjustment::Undrain && service.drains.contains_key(id);
        if service.instance(id).is_none() && !ends_drain {
            return Err(Rejection::NotFound(Missing::Instance {
                service: asked.service.clone(),
                instance: id.clone(),
            }));
        }
        expect(service, asked.expected)?;

        let is_drain = matches!(
            asked.adjustment,
            Adjustment::Drain(_) | Adjustment::DrainProcess(_)
        );
        if is_drain && !asked.change.force {
            let what = format!("instance {id}");
            service.check_ready_without(&what, |instance| instance.id() == id)?;
        }

        let events = service.adjust(at.revision(), asked)?;
        let instance = service.instance(id).cloned();
        let warnings = instance.iter().flat_map(|instance| warn(service, instance));
        let outcome = Outcome::Adjusted {
            revision: service.revision,
            warnings: warnings.collect(),
            instance,
        };
        Ok(Done { outcome, events })
    }
}

impl Service {
    /// Applies an adjustment, and records it in the history. Returns no events if nothing changes.
    fn adjust(&mut self, at: Revision, asked: &AdjustInstance) -> Result<Vec<Event>, Rejection> {
        let id = &asked.instance;
        let mut what = id.to_string();
        let (kind, is_changed) = match asked.adjustment {
            Adjustment::Drain(for_ms) => (
                ChangeKind::Drain,
                self.drain(id, for_ms, None, &asked.change)?,
            ),
            Adjustment::DrainProcess(process) => (
                ChangeKind::Drain,
                self.drain(id, None, Some(process), &asked.change)?,
            ),
            Adjustment::Undrain => (ChangeKind::Undrain, self.drains.remove(id).is_some()),
            Adjustment::Capacity(capacity) => {
                let declared = self
                    .instance(id)
                    .map(|instance| instance.declared_capacity());
                let new = capacity.or(declared).unwrap_or_default().get();
                what = format!("{id}: {new}");

                let is_changed = self
                    .instance(id)
                    .is_some_and(|instance| instance.capacity_override != capacity);
                (ChangeKind::Capacity, is_changed)
            }
        };
        if !is_changed {
            return Ok(Vec::new());
        }

        let is_drained = self.drains.contains_key(id);
        let leaving = self.edit(id, |instance| {
            instance.force_drained = is_drained;
            if let Adjustment::Capacity(capacity) = asked.adjustment {
                instance.capacity_override = capacity;
            }
        });

        self.revision = at;
        self.note(at, kind, what, &asked.change);
        Ok(leaving.into_iter().chain(self.changed()).collect())
    }
}

/// Warns if the instance's group has weight but no ready instance, or if no
/// instance that takes calls is left.
fn warn(service: &Service, instance: &Instance) -> Vec<Notice> {
    let group = instance.group();
    let tallies = service.tally();
    let carrying = service
        .route()
        .map(|route| service.destination(route, &tallies).groups)
        .unwrap_or_default();
    if carrying.is_empty() {
        let name = service.name();
        let id = instance.id();
        let text = format!("no instance of {name} is ready: all its calls fail");
        let undrain = NextStep::new("To end a drain", Verb::Undrain);
        return vec![Notice::new(text, undrain.service(name).target(id))];
    }

    let weight = service.weight(group);
    if weight == 0 || carrying.contains(&group) {
        return Vec::new();
    }

    let carrying: Vec<&str> = carrying.into_iter().map(GroupName::as_str).collect();
    let text = format!(
        "group {group} has weight {}% and no ready instance: its calls go to {}",
        percent(weight),
        carrying.join(", ")
    );
    vec![text.into()]
}
