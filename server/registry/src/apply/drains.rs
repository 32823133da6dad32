//! Starts and ends drains.
//!
//! [`Instance::force_drained`] caches whether any drain covers an instance. It's recomputed here
//! when a drain changes, and set when an instance registers.

mod guards;
mod outcome;

use std::sync::Arc;

use crate::apply::routing::check_expected_revision;
use crate::model::cluster_changes::Subject;
use crate::model::command::{Adjustment, Change, SetDrain};
use crate::model::drain::{Drain, DrainTarget};
use crate::model::event::Event;
use crate::model::history::ChangeKind;
use crate::model::instance::Instance;
use crate::model::name::{GroupName, InstanceId, ServiceName};
use crate::model::outcome::{Effect, Output};
use crate::model::rejection::{Missing, Rejection};
use crate::model::request_record::{Operation, RequestRecord};
use crate::model::revision::Position;
use crate::model::service::Service;
use crate::model::state::Registry;
use crate::model::text::Reason;
use crate::model::timestamp::Timestamp;

/// The instances that a target selects in one service. Never empty.
struct Selection<'a> {
    service: &'a Service,
    instances: Vec<&'a Arc<Instance>>,
}

impl Registry {
    /// Builds the command that clears an expired drain.
    ///
    /// The command records the current revision, and is rejected if an operator renews the drain
    /// after that revision. Use the same registry state to detect the expiry and to build the
    /// command, or a new drain could be missed.
    pub fn undrain_command(&self, target: DrainTarget, now: Timestamp) -> SetDrain {
        SetDrain {
            target,
            adjustment: Adjustment::Undrain,
            expected: None,
            change: Change {
                reason: Reason::parse("the drain expired").unwrap_or_default(),
                at: now,
                started: Some(self.applied().revision()),
                ..Change::default()
            },
        }
    }

    pub(crate) fn set_drain(
        &mut self,
        at: Position,
        request: &SetDrain,
    ) -> Result<Output, Rejection> {
        let execute = |registry: &mut Self| registry.execute_drain(at, request);

        // A host or zone belongs to no service, so the cluster keeps its request records.
        let DrainTarget::Instance(name, id) = &request.target else {
            let subject = Subject {
                names: vec![request.target.to_string()],
                ..Subject::default()
            };
            return self.change_cluster_once(&request.change, describe(request), subject, execute);
        };

        let replay = |registry: &Self, earlier: &RequestRecord| {
            let service = registry
                .service(name)
                .ok_or_else(|| Missing::Service(name.clone()))?;
            let warnings = service.superseded_warning(earlier).into_iter().collect();
            let selections = registry.select(&request.target);
            Ok(registry.drain_outcome(&request.target, selections, warnings))
        };
        let operations = [(name, Operation::Adjust(id.clone(), request.adjustment))];
        self.execute_once(at, &request.change, &operations, replay, execute)
    }

    /// Ends the drain of an ID that is registering in another group, so that a new release doesn't
    /// start out drained.
    pub(crate) fn end_outdated_drain(
        &mut self,
        name: &ServiceName,
        id: &InstanceId,
        group: &GroupName,
        at: Timestamp,
    ) {
        let target = DrainTarget::Instance(name.clone(), id.clone());
        let drained_group = self
            .drains
            .get(&target)
            .and_then(|drain| drain.group.as_ref());
        if drained_group.is_none_or(|drained| drained == group) {
            return;
        }

        self.drains.remove(&target);

        let reason = format!("the instance re-registered in group {group}");
        let change = Change {
            reason: Reason::parse(&reason).unwrap_or_default(),
            at,
            ..Change::default()
        };
        let revision = self.applied.revision();
        if let Some(service) = self.service_mut(name) {
            service.record_change(revision, ChangeKind::Undrain, target.subject(), &change);
        }
    }

    fn execute_drain(&mut self, at: Position, request: &SetDrain) -> Result<Output, Rejection> {
        let target = &request.target;
        if let Some(name) = target.service() {
            let service = self
                .service(name)
                .ok_or_else(|| Missing::Service(name.clone()))?;
            check_expected_revision(service, request.expected)?;
        }

        let effect = match request.adjustment {
            Adjustment::Drain(duration) => {
                let until = duration.map(|duration| request.change.at.saturating_add(duration));
                self.start_drain(request, until, None)?
            }
            Adjustment::DrainProcess(process) => self.start_drain(request, None, Some(process))?,
            Adjustment::Undrain => self.end_drain(request)?,
        };

        let mut events = Vec::new();
        if effect == Effect::Changed {
            events = self.publish_drain(at, request);
        }

        let selections = self.select(target);
        let warnings = self.drain_warnings(request, &selections);
        let outcome = self.drain_outcome(target, selections, warnings);
        Ok(Output { outcome, events })
    }

    /// Adds or renews a drain.
    fn start_drain(
        &mut self,
        request: &SetDrain,
        until: Option<Timestamp>,
        process: Option<i64>,
    ) -> Result<Effect, Rejection> {
        let SetDrain { target, change, .. } = request;

        // A host or zone can be drained while empty, to keep traffic off whatever starts there.
        let instance = match target {
            DrainTarget::Instance(name, id) => {
                let instance = self.service(name).and_then(|service| service.instance(id));
                Some(instance.ok_or_else(|| missing(target))?)
            }
            DrainTarget::Host(_) | DrainTarget::Zone(_) => None,
        };
        let drain = Drain {
            target: target.clone(),
            group: instance.map(|instance| instance.group().clone()),
            address: instance.map(|instance| instance.address().clone()),
            at: change.at,
            author: change.author.clone(),
            reason: change.reason.clone(),
            request_id: change.request_id.clone(),
            until,
            process,
        };

        if let Some(current) = self.drains.get(target) {
            if !drain.replaces(current) {
                return Ok(Effect::Unchanged);
            }
        } else {
            if !change.force {
                self.check_ready_after_drain(target)?;
            }
            self.make_room_for_drain(target.service())?;
        }

        self.drains.insert(drain);
        Ok(Effect::Changed)
    }

    /// Removes a drain. If there is none, only succeeds if the target is known not to be drained.
    fn end_drain(&mut self, request: &SetDrain) -> Result<Effect, Rejection> {
        let target = &request.target;
        if self.drains.get(target).is_some() {
            self.drains.remove(target);
            return Ok(Effect::Changed);
        }

        let is_retry = self.cluster_request(&request.change).is_some();
        if is_retry {
            return Ok(Effect::Unchanged);
        }

        let selections = self.select(target);
        if selections.is_empty() {
            return Err(missing(target).into());
        }
        match self.remaining_drains(&selections).first() {
            Some(other) => Err(Rejection::OtherDrain {
                target: target.clone(),
                other: other.target.clone(),
            }),
            None => Ok(Effect::Unchanged),
        }
    }

    /// Updates the selected instances after a drain has changed, and records it in the history.
    fn publish_drain(&mut self, at: Position, request: &SetDrain) -> Vec<Event> {
        let SetDrain { target, change, .. } = request;
        let kind = match request.adjustment {
            Adjustment::Drain(_) | Adjustment::DrainProcess(_) => ChangeKind::Drain,
            Adjustment::Undrain => ChangeKind::Undrain,
        };

        let mut events = Vec::new();
        let names: Vec<ServiceName> = match target.service() {
            Some(name) => vec![name.clone()],
            None => {
                let record = self.record_cluster_change(at, describe(request), change);
                events.push(Event::ClusterChanged(record));

                let selections = self.select(target);
                let services = selections.iter().map(|selection| selection.service);
                services.map(|service| service.name().clone()).collect()
            }
        };

        let drains = self.drains.clone();
        for name in &names {
            let Some(service) = self.service_mut(name) else {
                continue;
            };

            let instances: Vec<_> = service.selected_by(target).into_iter().cloned().collect();
            for instance in instances {
                let is_drained = drains.covering(name, &instance).is_some();
                events.extend(service.edit_instance(instance.id(), |instance| {
                    instance.force_drained = is_drained;
                }));
            }

            service.revision = at.revision();
            service.record_change(at.revision(), kind, target.subject(), change);
            events.extend(service.change_event());
        }
        events
    }

    /// Returns the registered instances that `target` selects, by service.
    ///
    /// For a host or zone, this visits every instance while other writes wait.
    fn select(&self, target: &DrainTarget) -> Vec<Selection<'_>> {
        let services: Vec<&Service> = match target.service() {
            Some(name) => self.service(name).into_iter().collect(),
            None => self.services().collect(),
        };

        let selections = services.into_iter().map(|service| Selection {
            service,
            instances: service.selected_by(target),
        });
        selections
            .filter(|selection| !selection.instances.is_empty())
            .collect()
    }

    /// Returns the drains that cover any of the selected instances.
    fn remaining_drains(&self, selections: &[Selection<'_>]) -> Vec<&Drain> {
        let mut drains = Vec::new();
        for Selection { service, instances } in selections {
            let covering =
                |instance: &&Arc<Instance>| self.drains.covering(service.name(), instance);
            drains.extend(instances.iter().filter_map(covering));
        }

        drains.sort_by_key(|drain| &drain.target);
        drains.dedup_by_key(|drain| &drain.target);
        drains
    }
}

impl Drain {
    /// Returns whether this drain should replace the target's `current` one.
    fn replaces(&self, current: &Self) -> bool {
        let is_retry = !self.request_id.is_empty() && self.request_id == current.request_id;
        if is_retry {
            return false;
        }
        if self.process != current.process {
            return true;
        }

        // A patching job's short drain must not return a machine that someone else took out.
        if self.author != current.author && self.process.is_none() {
            return current
                .until
                .is_some_and(|end| self.until.is_none_or(|until| until > end));
        }

        let has_new_reason = !self.reason.as_str().is_empty() && self.reason != current.reason;
        self.until.is_some() || current.until.is_some() || has_new_reason
    }
}

impl Service {
    fn selected_by(&self, target: &DrainTarget) -> Vec<&Arc<Instance>> {
        match target {
            DrainTarget::Instance(_, id) => self.instance(id).into_iter().collect(),
            DrainTarget::Host(_) | DrainTarget::Zone(_) => self
                .instances()
                .filter(|instance| target.selects(&self.name, instance))
                .collect(),
        }
    }
}

/// Describes a request for the cluster history, as in "drain host 10.0.0.7 for 2h".
fn describe(request: &SetDrain) -> String {
    let target = &request.target;
    match request.adjustment {
        Adjustment::Drain(Some(duration)) => format!(
            "drain {target} for {}",
            humantime::format_duration(duration)
        ),
        Adjustment::Drain(None) | Adjustment::DrainProcess(_) => format!("drain {target}"),
        Adjustment::Undrain => format!("undrain {target}"),
    }
}

fn missing(target: &DrainTarget) -> Missing {
    match target {
        DrainTarget::Instance(service, id) => Missing::Instance {
            service: service.clone(),
            instance: id.clone(),
        },
        DrainTarget::Host(_) | DrainTarget::Zone(_) => Missing::Drain(target.clone()),
    }
}
