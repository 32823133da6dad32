//! Tears down a group: its rules end, its instances must stop, and the group is removed with the
//! last one. The registry cannot stop synced instances, so they drain until they are gone.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::apply::routing::expect;
use crate::apply::shift::unknown_group;
use crate::model::answered_request::{AnsweredRequest, Asked};
use crate::model::command::Teardown;
use crate::model::event::Event;
use crate::model::history::ChangeKind;
use crate::model::instance::LeaseKey;
use crate::model::name::{GroupName, InstanceId};
use crate::model::notice::Notice;
use crate::model::outcome::Done;
use crate::model::outcome::Outcome;
use crate::model::rejection::{Missing, Rejection};
use crate::model::revision::Position;
use crate::model::service::{NewRoute, Service};
use crate::model::source::Origin;
use crate::model::state::Registry;

/// The maximum number of workloads that a warning lists.
const WORKLOADS_NAMED_MAX: usize = 5;

impl Registry {
    pub(crate) fn teardown(&mut self, at: Position, asked: &Teardown) -> Result<Done, Rejection> {
        let request = [(&asked.service, Asked::Teardown(asked.group.clone()))];
        let repeat = |registry: &Self, earlier: &AnsweredRequest| {
            let service = registry
                .service(&asked.service)
                .ok_or_else(|| Missing::Service(asked.service.clone()))?;
            let is_retiring = service
                .group(&asked.group)
                .is_some_and(|group| group.retiring);

            let mut instances = 0;
            let mut warnings: Vec<Notice> = service.replaced_since(earlier).into_iter().collect();
            if is_retiring {
                instances = leased_count(service, &asked.group);
                warnings.extend(left_to_sources(service, &asked.group).map(Notice::from));
            }

            Ok(Outcome::TornDown {
                revision: earlier.revision,
                instances,
                warnings,
            })
        };

        let carry_out = |registry: &mut Self| registry.tear_down(at, asked);
        self.answer_once(at, &asked.change, &request, repeat, carry_out)
    }

    /// Checks a teardown that was not answered before, and carries it out.
    fn tear_down(&mut self, at: Position, asked: &Teardown) -> Result<Done, Rejection> {
        let service = self
            .service(&asked.service)
            .ok_or_else(|| Missing::Service(asked.service.clone()))?;
        let group = service
            .group(&asked.group)
            .ok_or_else(|| unknown_group(service, &asked.group))?;
        if asked.group.is_remote() {
            return Err(Rejection::GroupRemote(asked.group.clone()));
        }

        let instances = leased_count(service, &asked.group);
        let warnings = service
            .route()
            .into_iter()
            .flat_map(|route| route.rules.iter())
            .filter(|rule| rule.group == asked.group)
            .map(|rule| format!("this removes the rule `{rule}`"))
            .chain(left_to_sources(service, &asked.group));
        let torn_down = |revision| Outcome::TornDown {
            revision,
            instances,
            warnings: warnings.map(Notice::from).collect(),
        };

        // The same teardown is under way already, so there is nothing to check or to change.
        if group.retiring && group.end_streams_after_ms == asked.end_streams_after_ms {
            return Ok(Done::without_events(torn_down(service.revision())));
        }

        expect(service, asked.expected)?;
        self.check_teardown_in_rollout(asked)?;
        check_weight(service, asked)?;
        if !asked.change.force {
            let what = format!("group {}", asked.group);
            service.check_ready_without(&what, |instance| *instance.group() == asked.group)?;
        }

        Ok(Done {
            outcome: torn_down(at.revision()),
            events: self.retire(at, asked),
        })
    }

    /// Marks the group as retiring, and tells its instances to leave. If the group still has
    /// weight, the service ends.
    fn retire(&mut self, at: Position, asked: &Teardown) -> Vec<Event> {
        let Some(service) = self.service_mut(&asked.service) else {
            return Vec::new();
        };

        let mut events = Vec::with_capacity(2);
        let ends_service = service.weight(&asked.group) > 0;
        if !ends_service {
            remove_rules(service, at, asked);
        }

        // These instances start to leave now. They are collected before the group is marked,
        // because afterwards all its instances count as leaving.
        let newly_leaving: Vec<LeaseKey> = service
            .instances()
            .filter(|instance| *instance.group() == asked.group && !service.is_leaving(instance))
            .map(|instance| instance.lease_key(&service.name))
            .collect();
        if let Some(group) = service.groups.get_mut(&asked.group) {
            group.retiring = true;
            group.end_streams_after_ms = asked.end_streams_after_ms;
            for key in newly_leaving {
                events.push(Event::LeaseLeaving { key, leaving: true });
            }
            if group.instances > 0 {
                events.push(Event::GroupRetiring {
                    service: service.name.clone(),
                    group: group.name.clone(),
                });
            }
        }

        events.extend(service.drain_synced(&asked.group));
        service.remove_group_if_unused(&asked.group);

        let group = asked.group.to_string();
        service.note(at.revision(), ChangeKind::Teardown, group, &asked.change);

        if ends_service {
            service.end(at.revision());
            let name = service.name.clone();
            events.push(Event::ServiceEnded(name, at.revision()));

            let what = format!("end service {}", asked.service);
            let record = self.record_at(at, what, &asked.change);
            events.push(Event::ClusterChanged(record));
        } else {
            service.revision = at.revision();
            events.extend(service.changed());
        }

        self.remove_if_ended(&asked.service);
        events
    }
}

impl Service {
    /// A copy of the service in which the teardown of `groups` is cancelled. That is possible only
    /// for groups whose instances are all synced, because a teardown does not stop those. `None` if
    /// no teardown can be cancelled.
    pub(super) fn without_teardown(&self, groups: &[&GroupName]) -> Option<Service> {
        let mut restored = None;
        for name in groups {
            let is_retiring = self.group(name).is_some_and(|group| group.retiring);
            if !is_retiring || leased_count(self, name) > 0 {
                continue;
            }

            let service = restored.get_or_insert_with(|| self.clone());
            if let Some(group) = service.groups.get_mut(*name) {
                group.retiring = false;
                group.end_streams_after_ms = 0;
            }
            for instance in self
                .instances()
                .filter(|instance| instance.group() == *name)
            {
                // The event that `edit` returns is ignored: it is about leases, and synced
                // instances have none.
                service.edit(instance.id(), |instance| instance.is_torn_down = false);
            }
        }
        restored
    }

    /// Sets the synced instances of a group to DRAINING.
    pub(super) fn drain_synced(&mut self, group: &GroupName) -> Vec<Event> {
        let ids: Vec<InstanceId> = self
            .instances()
            .filter(|instance| instance.group() == group && instance.origin().is_some())
            .map(|instance| instance.id().clone())
            .collect();

        let drain = |id: &InstanceId| {
            self.edit(id, |instance| {
                instance.is_torn_down = true;
            })
        };
        ids.iter().filter_map(drain).collect()
    }
}

/// The number of instances in a group that have registered themselves.
fn leased_count(service: &Service, group: &GroupName) -> u32 {
    let leased = service.leased_instances();
    leased.filter(|instance| instance.group() == group).count() as u32
}

/// A warning that names what an operator must delete, if the group has synced instances.
fn left_to_sources(service: &Service, group: &GroupName) -> Option<String> {
    let origins: BTreeSet<_> = service
        .instances()
        .filter(|instance| instance.group() == group)
        .filter_map(|instance| instance.origin())
        .collect();
    if origins.is_empty() {
        return None;
    }

    let name = |origin: &&Origin| {
        let mut others = service.instances().filter(|other| other.group() != group);
        if others.any(|other| other.origin() == Some(origin)) {
            format!("only this group of {origin}, which also runs another one")
        } else {
            origin.to_string()
        }
    };
    let mut named: Vec<String> = origins.iter().take(WORKLOADS_NAMED_MAX).map(name).collect();
    if origins.len() > named.len() {
        named.push(format!("{} more", origins.len() - named.len()));
    }

    Some(format!(
        "Trimtab does not stop the instances of a source. They get no new calls, and {group} stays RETIRING while it has any. Delete {}",
        named.join(", ")
    ))
}

/// Removes the rules of the group. That is a change of the route, if it has any.
fn remove_rules(service: &mut Service, at: Position, asked: &Teardown) {
    let route = service.route();
    let Some(route) = route.filter(|route| route.rules.names(&asked.group)) else {
        return;
    };

    let new = NewRoute {
        route: Arc::new(route.keep_rules(|name| *name != asked.group)),
        kind: ChangeKind::Rules,
        restored: None,
    };

    // `set_route` clears the known route, which would end the reports after a restore. A teardown
    // does not decide between a restored route and a reported one, so the known route is put back.
    let known_route = service.known_route.take();
    service.set_route(at.revision(), new, &asked.change);
    service.known_route = known_route;
}

/// Refuses the teardown of a group with weight. `force` allows it for the last
/// group, which ends the service.
fn check_weight(service: &Service, asked: &Teardown) -> Result<(), Rejection> {
    let weight = service.weight(&asked.group);
    let mut others = service.groups().filter(|group| group.name != asked.group);
    let only = others.all(|group| group.retiring);
    if weight == 0 || (only && asked.change.force) {
        return Ok(());
    }

    Err(Rejection::GroupHasWeight {
        service: asked.service.clone(),
        group: asked.group.clone(),
        weight,
        only,
    })
}
