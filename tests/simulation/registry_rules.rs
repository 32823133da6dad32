//! Rules of the registry that each command must keep.

use trimtab_registry::command::Command;
use trimtab_registry::history::ChangeKind;
use trimtab_registry::outcome::{Applied, Effect, Outcome};
use trimtab_registry::revision::Position;
use trimtab_registry::route::WHOLE;
use trimtab_registry::service::Service;
use trimtab_registry::state::Registry;

use crate::decisions;

/// Compares the registry before and after a command.
pub(crate) fn check_step(
    (before, now): (&Registry, &Registry),
    at: Position,
    command: &Command,
    applied: &Applied,
) -> Result<(), String> {
    let wrong = |what: &str| Err(format!("at {}: {what}: {command:?}", at.index));
    if applied.outcome.is_err() && !is_same(before, now) {
        return wrong("a refused command changed something");
    }
    if let Err(what) = decisions::check(before, now, at, command) {
        return wrong(what);
    }
    if keeps_reused_address(now) {
        return wrong("a SUSPECT instance has the address of a newer one");
    }
    for service in now.services() {
        let Some(route) = service.route() else {
            continue;
        };
        let sum: u32 = route.weights.iter().map(|(_, weight)| weight).sum();
        if sum != WHOLE {
            return wrong("weights do not sum to the whole");
        }
        let earlier = before.service(service.name());
        if earlier.is_some_and(|earlier| has_activated_new_group(earlier, service)) {
            return wrong("a new group of a live service has weight");
        }
        if !rolled_back_exactly(service) {
            return wrong("a rollback restored another route");
        }
    }
    if let Ok(Outcome::Shifted(routed) | Outcome::RolledBack(routed)) = &applied.outcome {
        let here = routed.changes.iter().all(|change| {
            let service = now.service(&change.service);
            service.is_some_and(|service| service.route_revision() == at.revision())
        });
        if routed.effect == Effect::Changed && !here {
            return wrong("a change is not of one revision");
        }
    }
    Ok(())
}

/// Whether two registries are equal, except for the requests that services remember.
fn is_same(before: &Registry, now: &Registry) -> bool {
    let is_same = |(before, now): (&Service, &Service)| {
        let revisions = |service: &Service| (service.revision(), service.route_revision());
        before.view() == now.view()
            && revisions(before) == revisions(now)
            && before.history().eq(now.history())
    };
    before.rollouts() == now.rollouts()
        && before.services().len() == now.services().len()
        && before.services().zip(now.services()).all(is_same)
}

/// Whether a SUSPECT instance has the address of a newer one. Each instance in the simulation is a
/// separate process.
fn keeps_reused_address(registry: &Registry) -> bool {
    let all = || registry.services().flat_map(|service| service.instances());
    let mut suspects = all().filter(|instance| instance.suspect_since().is_some());
    suspects
        .any(|old| all().any(|other| other.address() == old.address() && other.lease > old.lease))
}

fn has_activated_new_group(before: &Service, now: &Service) -> bool {
    before.route().is_some()
        && (now.groups())
            .filter(|group| before.group(&group.name).is_none())
            .any(|group| now.weight(&group.name) > 0)
}

/// Whether a rollback restored the weights of the route that it names. The policy may differ, and
/// groups of that route may be gone.
fn rolled_back_exactly(service: &Service) -> bool {
    let mut changes = service.history();
    let Some(newest) = changes
        .next()
        .filter(|change| change.kind == ChangeKind::Rollback)
    else {
        return true;
    };
    let Some(origin) = (service.history()).find(|change| Some(change.revision) == newest.restored)
    else {
        return true;
    };
    let is_there = |name| {
        service.group(name).is_some_and(|group| {
            group.had_weight
                && !group.retiring
                && group.rolled_back_by.is_none()
                && group.suspended_rollback.is_none()
        })
    };
    let mut groups = origin.after.weights.iter();
    changes.any(|change| {
        change.origin() == origin.revision && change.after.weights == newest.after.weights
    }) || !groups.all(|(name, _)| is_there(name))
}
