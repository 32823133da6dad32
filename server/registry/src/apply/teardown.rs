//! Tears down groups.
//!
//! A teardown removes the group's rules and tells its instances to stop. The group is deleted when
//! its last instance leaves. Synced instances can't be stopped by the registry, so they stay
//! drained until their source removes them.

mod selection;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use self::selection::{Selection, check_named_group, select};
use crate::apply::expire_leases::dedup_service_events;
use crate::apply::routing::check_expected_revision;
use crate::model::command::{Change, Teardown};
use crate::model::event::Event;
use crate::model::history::ChangeKind;
use crate::model::instance::LeaseKey;
use crate::model::name::{GroupName, InstanceId};
use crate::model::notice::Notice;
use crate::model::outcome::{Outcome, Output};
use crate::model::rejection::{Missing, Rejection};
use crate::model::request_record::{Operation, RequestRecord};
use crate::model::revision::Position;
use crate::model::service::{NewRoute, Service};
use crate::model::source::Origin;
use crate::model::state::Registry;
use crate::model::timestamp::saturating_millis;

/// Maximum number of workloads to list in a warning.
const WORKLOADS_LISTED_MAX: usize = 5;

impl Teardown {
    /// Returns `end_streams_after` truncated to milliseconds, the precision stored in the Raft log.
    ///
    /// A command must produce the same state whether it's applied directly or decoded from a log
    /// entry.
    fn encoded_end_streams_after(&self) -> Duration {
        Duration::from_millis(saturating_millis(self.end_streams_after))
    }
}

impl Registry {
    pub(crate) fn teardown(
        &mut self,
        at: Position,
        request: &Teardown,
    ) -> Result<Output, Rejection> {
        let operations = [(
            &request.service,
            Operation::Teardown(request.target.clone()),
        )];
        let replay =
            |registry: &Self, earlier: &RequestRecord| registry.replay_teardown(request, earlier);

        let execute = |registry: &mut Self| registry.execute_teardown(at, request);
        self.execute_once(at, &request.change, &operations, replay, execute)
    }

    /// Reconstructs the response to a teardown that was already applied.
    fn replay_teardown(
        &self,
        request: &Teardown,
        earlier: &RequestRecord,
    ) -> Result<Outcome, Rejection> {
        let service = self
            .service(&request.service)
            .ok_or_else(|| Missing::Service(request.service.clone()))?;
        let Selection {
            groups,
            mut warnings,
        } = select(service, &request.target, self.live_canary(service.name()));
        warnings.extend(service.superseded_warning(earlier));

        let mut instances = 0;
        for name in &groups {
            if service.group(name).is_some_and(|group| group.retiring) {
                instances += leased_count(service, name);
                warnings.extend(synced_instances_warning(service, name).map(Notice::from));
            }
        }

        Ok(Outcome::TornDown {
            revision: earlier.revision,
            groups,
            instances,
            warnings,
        })
    }

    /// Validates and applies a teardown that isn't a retry.
    fn execute_teardown(&mut self, at: Position, request: &Teardown) -> Result<Output, Rejection> {
        let service = self
            .service(&request.service)
            .ok_or_else(|| Missing::Service(request.service.clone()))?;
        check_named_group(service, request)?;

        let Selection {
            groups,
            mut warnings,
        } = select(service, &request.target, self.live_canary(service.name()));
        for name in &groups {
            let rules = service
                .route()
                .into_iter()
                .flat_map(|route| route.rules.iter());
            for rule in rules.filter(|rule| rule.group == *name) {
                warnings.push(format!("this removes the rule `{rule}`").into());
            }
            warnings.extend(synced_instances_warning(service, name).map(Notice::from));
        }
        let instances = groups.iter().map(|name| leased_count(service, name)).sum();

        // Repeating a teardown that is already in progress is a no-op.
        let mut selected = groups.iter().filter_map(|name| service.group(name));
        let is_in_progress = selected.all(|group| {
            group.retiring && group.end_streams_after == request.encoded_end_streams_after()
        });
        let (revision, events) = if is_in_progress {
            (service.revision(), Vec::new())
        } else {
            self.check_teardown(service, request, &groups)?;
            (at.revision(), self.retire_all(at, request, &groups))
        };

        let outcome = Outcome::TornDown {
            revision,
            groups,
            instances,
            warnings,
        };
        Ok(Output { outcome, events })
    }

    fn check_teardown(
        &self,
        service: &Service,
        request: &Teardown,
        groups: &[GroupName],
    ) -> Result<(), Rejection> {
        check_expected_revision(service, request.expected)?;
        for name in groups {
            self.check_teardown_in_rollout(service, name)?;
            check_weight(service, name, request.change.force)?;
            if !request.change.force {
                let description = format!("group {name}");
                service.check_ready_without(&description, |instance| {
                    groups.contains(instance.group())
                })?;
            }
        }
        Ok(())
    }

    fn retire_all(&mut self, at: Position, request: &Teardown, groups: &[GroupName]) -> Vec<Event> {
        // A route changes at most once per revision, so all of the rules are removed together.
        if let Some(service) = self.service_mut(&request.service)
            && groups.iter().all(|name| service.weight(name) == 0)
        {
            remove_rules(service, at, groups, &request.change);
        }

        let events = groups
            .iter()
            .flat_map(|name| self.retire(at, request, name));
        dedup_service_events(events.collect())
    }

    /// Marks a group as retiring and tells its instances to stop.
    ///
    /// If the group still has weight, this removes the whole service.
    fn retire(&mut self, at: Position, request: &Teardown, name: &GroupName) -> Vec<Event> {
        let Some(service) = self.service_mut(&request.service) else {
            return Vec::new();
        };

        let mut events = Vec::with_capacity(2);
        let ends_service = service.weight(name) > 0;

        // Find the instances that aren't leaving yet. This must happen first, because every
        // instance counts as leaving once the group is marked as retiring.
        let newly_leaving: Vec<LeaseKey> = service
            .instances()
            .filter(|instance| instance.group() == name && !service.is_leaving(instance))
            .map(|instance| instance.lease_key(&service.name))
            .collect();
        if let Some(group) = service.groups.get_mut(name) {
            group.retiring = true;
            group.end_streams_after = request.encoded_end_streams_after();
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

        events.extend(service.drain_synced(name));
        service.remove_group_if_unused(name);

        let group = name.to_string();
        service.record_change(at.revision(), ChangeKind::Teardown, group, &request.change);

        if ends_service {
            service.end(at.revision());
            let name = service.name.clone();
            events.push(Event::ServiceEnded(name, at.revision()));

            let description = format!("end service {}", request.service);
            let record = self.record_cluster_change(at, description, &request.change);
            events.push(Event::ClusterChanged(record));
        } else {
            service.revision = at.revision();
            events.extend(service.change_event());
        }

        self.remove_if_ended(&request.service);
        events
    }
}

impl Service {
    /// Returns a copy of the service with the teardown of `groups` canceled.
    ///
    /// A teardown stops all instances except synced ones, so it can only be canceled if every
    /// instance in the group is synced. Returns `None` if no group qualifies.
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
                group.end_streams_after = Duration::ZERO;
            }
            for instance in self
                .instances()
                .filter(|instance| instance.group() == *name)
            {
                // Synced instances have no leases, so the returned lease event can be ignored.
                service.edit_instance(instance.id(), |instance| instance.is_torn_down = false);
            }
        }
        restored
    }

    /// Marks a group's synced instances as DRAINING.
    pub(super) fn drain_synced(&mut self, group: &GroupName) -> Vec<Event> {
        let ids: Vec<InstanceId> = self
            .instances()
            .filter(|instance| instance.group() == group && instance.origin().is_some())
            .map(|instance| instance.id().clone())
            .collect();

        let mut events = Vec::new();
        for id in &ids {
            events.extend(self.edit_instance(id, |instance| instance.is_torn_down = true));
        }
        events
    }
}

/// Counts a group's self-registered instances.
fn leased_count(service: &Service, group: &GroupName) -> u32 {
    let leased = service.leased_instances();
    leased.filter(|instance| instance.group() == group).count() as u32
}

/// Tells the operator which workloads to delete, if the group has synced instances.
fn synced_instances_warning(service: &Service, group: &GroupName) -> Option<String> {
    let origins: BTreeSet<_> = service
        .instances()
        .filter(|instance| instance.group() == group)
        .filter_map(|instance| instance.origin())
        .collect();
    if origins.is_empty() {
        return None;
    }

    let describe = |origin: &&Origin| {
        let mut others = service.instances().filter(|other| other.group() != group);
        if others.any(|other| other.origin() == Some(origin)) {
            format!("this group's instances of {origin} (which also runs another group)")
        } else {
            origin.to_string()
        }
    };
    let mut workloads: Vec<String> = origins
        .iter()
        .take(WORKLOADS_LISTED_MAX)
        .map(describe)
        .collect();
    if origins.len() > workloads.len() {
        workloads.push(format!("{} more", origins.len() - workloads.len()));
    }

    Some(format!(
        "Trimtab drains synced instances but can't stop them, so {group} stays RETIRING until \
         you delete {}",
        workloads.join(", ")
    ))
}

/// Removes any rules that target `groups`, recording a route change if there were some.
fn remove_rules(service: &mut Service, at: Position, groups: &[GroupName], change: &Change) {
    let route = service.route();
    let Some(route) = route.filter(|route| groups.iter().any(|name| route.rules.targets(name)))
    else {
        return;
    };

    let new = NewRoute {
        route: Arc::new(route.filter_rules(|name| !groups.contains(name))),
        kind: ChangeKind::Rules,
        restored: None,
    };

    // After a snapshot restore, a service accepts reported routes while `known_route` is set.
    // `set_route` clears it, on the assumption that the operator has chosen a route. A teardown
    // isn't such a choice, so put it back.
    let known_route = service.known_route.take();
    service.set_route(at.revision(), new, change);
    service.known_route = known_route;
}

/// Rejects tearing down a group that has weight, unless it's the last group and `force` is set.
fn check_weight(service: &Service, name: &GroupName, force: bool) -> Result<(), Rejection> {
    let weight = service.weight(name);
    let mut others = service.groups().filter(|group| group.name != *name);
    let is_only_group = others.all(|group| group.retiring);
    if weight == 0 || (is_only_group && force) {
        return Ok(());
    }

    Err(Rejection::GroupHasWeight {
        service: service.name().clone(),
        group: name.clone(),
        weight,
        only: is_only_group,
    })
}
