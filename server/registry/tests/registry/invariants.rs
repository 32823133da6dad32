//! Invariant checks that the property tests run after each command.

use std::collections::BTreeMap;
use std::sync::Arc;

use trimtab_registry::command::Command;
use trimtab_registry::deploy::Analysis;
use trimtab_registry::event::Event;
use trimtab_registry::group::{GroupState, Standing};
use trimtab_registry::instance::{Instance, LeaseKey, Status};
use trimtab_registry::outcome::{Effect, Outcome};
use trimtab_registry::route::WHOLE;
use trimtab_registry::state::Registry;
use trimtab_registry::view::ServiceView;

use crate::steps::SERVICES;
use crate::world::*;
pub(crate) fn views(registry: &Registry) -> BTreeMap<String, ServiceView> {
    let views = registry.services().filter_map(|service| service.view());
    views.map(|view| (view.service.to_string(), view)).collect()
}

/// Maps each lease to whether its instance is leaving.
fn leases(registry: &Registry) -> BTreeMap<LeaseKey, bool> {
    let service_leases = |service: &trimtab_registry::service::Service| {
        let name = service.name().clone();
        let leases = service
            .leased_instances()
            .map(|instance| (instance.lease_key(&name), service.is_leaving(instance)));
        leases.collect::<Vec<_>>()
    };
    registry.services().flat_map(service_leases).collect()
}

/// Checks that routes, groups, instances and rollouts are consistent with each other.
pub(crate) fn check_invariants(registry: &Registry) {
    check_rollouts(registry);
    for service in registry.services() {
        assert!(service.revision() <= registry.applied().revision());
        assert!(service.route_revision() <= service.revision());
        for instance in service.instances() {
            if let Some(origin) = instance.origin() {
                assert!(registry.allowed_in(service.name()).contains(&origin.from));
                let is_draining = instance.status() == Status::Draining;
                assert_eq!(service.is_leaving(instance), is_draining);
            }
        }
        let Some(view) = service.view() else {
            let mut staying = service
                .instances()
                .filter(|instance| !service.is_leaving(instance));
            assert!(staying.all(|instance| instance.status() != Status::Ready));
            assert!(service.instances().len() > 0);
            continue;
        };
        let sum: u32 = view.route.weights.iter().map(|(_, weight)| weight).sum();
        assert_eq!(sum, WHOLE);
        for (name, weight) in view.route.weights.iter() {
            let group = service.group(name).unwrap();
            assert!(weight > 0 && group.standing == Standing::Served && !group.retiring);
            assert_eq!(group.rolled_back_by, None);
        }
        for name in view.route.rules.groups() {
            let group = service.group(name).unwrap();
            assert!(!group.retiring);
            assert_ne!(service.group_state(name), Some(GroupState::RolledBack));
        }
        if let Some(deploy) = service.active_deploy() {
            let live = registry.live_canary(service.name());
            let is_analyzed = live.is_some_and(|live| live.group == deploy.release);
            assert_eq!(deploy.analysis == Analysis::Live, is_analyzed);
        }
        let last_bucket = view.route.buckets().last().map(|(_, range)| range.end);
        assert_eq!(last_bucket, Some(WHOLE));
        let newest = service.history().next().unwrap();
        assert_eq!(newest.after, view.route);
        assert_eq!(newest.revision, view.route_revision);
        for (name, tally) in service.tally() {
            let group = service.group(&name).unwrap();
            assert_eq!(group.instances, tally.instances);
            let is_decided = group.standing != Standing::New
                || group.rolled_back_by.is_some()
                || view.route.rules.targets(&name);
            assert!(tally.instances > 0 || (is_decided && !group.retiring));
        }
    }
}

/// Checks that each service has at most one live rollout, and that its view matches that rollout.
fn check_rollouts(registry: &Registry) {
    for view in registry.services().filter_map(|service| service.view()) {
        let mut rollouts = registry.rollouts().for_service(&view.service);
        let analyzed =
            rollouts.find(|rollout| rollout.is_under_analysis() && rollout.step().is_some());
        let canary = analyzed.and_then(|rollout| rollout.canary(&view.service));
        assert_eq!(view.canary.as_ref(), canary.map(|canary| &canary.group));
    }
    let rollouts = registry.rollouts();
    for rollout in rollouts.open().filter(|rollout| rollout.is_live()) {
        for canary in &rollout.canaries {
            assert_eq!(rollouts.live(&canary.service), Some(rollout));
            let has_route = registry.view(&canary.service).is_some();
            if has_route && rollout.step().is_some() {
                assert_eq!(registry.canary_weight(canary), rollout.share());
                assert!(
                    registry
                        .service(&canary.service)
                        .unwrap()
                        .is_deployed(&canary.group)
                );
            }
        }
    }
}

/// Checks that no SUSPECT instance has an address that another process registered later.
pub(crate) fn check_addresses(registry: &Registry) {
    let all = || {
        registry
            .services()
            .flat_map(|service| service.leased_instances())
    };
    for suspect in all().filter(|instance| instance.suspect_since().is_some()) {
        let took_over = |other: &&Arc<Instance>| {
            other.address() == suspect.address()
                && other.lease > suspect.lease
                && !other.is_same_process_as(suspect)
        };
        assert_eq!(all().find(took_over), None, "{suspect:?}");
    }
}

/// Checks that a command's outcome and events match what it changed in the registry.
pub(crate) fn check_step(before: &Registry, world: &World, command: &Command, outcome: &Outcome) {
    let at = world.registry.applied().revision();
    let (old, new) = (views(before), views(&world.registry));
    for name in SERVICES {
        let changed = world.events.contains(&Event::ServiceChanged(service(name)));
        let ended = world
            .events
            .contains(&Event::ServiceEnded(service(name), at));
        assert_eq!(
            changed,
            new.contains_key(name) && old.get(name) != new.get(name)
        );
        assert_eq!(ended, old.contains_key(name) && !new.contains_key(name));
        if changed {
            assert_eq!(new[name].revision, at);
        }
    }
    check_marks(before, &world.registry, command);
    let mut expected = leases(before);
    for event in &world.events {
        match event {
            Event::LeaseGranted { key, leaving, .. } => {
                expected.insert(key.clone(), *leaving);
            }
            Event::LeaseLeaving { key, leaving } => {
                expected.entry(key.clone()).and_modify(|is| *is = *leaving);
            }
            Event::LeaseEnded { key } => {
                expected.remove(key);
            }
            _ => {}
        }
    }
    assert_eq!(expected, leases(&world.registry));

    if let Command::Register(request) = command {
        let name = request.service.as_str();
        let route = old.get(name).map(|view| &view.route);
        let dark = route.is_none_or(|route| *route == new[name].route);
        assert!(dark, "a registration must not change the route");
    }
    if let (Command::SyncInstances(request), Outcome::Synced { changed, .. }) = (command, outcome) {
        let name = request.service.as_str();
        let routes = old.get(name).zip(new.get(name));
        assert!(routes.is_none_or(|(old, new)| old.route == new.route));
        if !changed {
            assert_same_contents(before, &world.registry);
        }
    }
    if let Outcome::Shifted(routed) | Outcome::RolledBack(routed) = outcome {
        assert_eq!(routed.effect == Effect::Changed, !world.events.is_empty());
        for change in &routed.changes {
            if routed.effect == Effect::Changed {
                assert_eq!(change.revision, at);
                assert_eq!(new[change.service.as_str()].route_revision, at);
            }
        }
    }
}

/// Checks that a rule can only target a rolled-back group after a change with `redeploy` set.
fn check_marks(before: &Registry, now: &Registry, command: &Command) {
    if matches!(command, Command::Shift(request) if request.change.redeploy) {
        return;
    }
    for old in before.services() {
        let Some(view) = now.view(old.name()) else {
            continue;
        };
        for group in old
            .groups()
            .filter(|group| old.group_state(&group.name) == Some(GroupState::RolledBack))
        {
            assert!(!view.route.rules.targets(&group.name), "{}", group.name);
        }
    }
}
