//! Registry invariants that every command must preserve.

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
        return wrong("a rejected command changed the state");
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
            return wrong("weights don't sum to 100%");
        }
        let earlier = before.service(service.name());
        if earlier.is_some_and(|earlier| has_activated_new_group(earlier, service)) {
            return wrong("a new group of a live service has weight");
        }
        if earlier.is_some_and(|earlier| !rolled_back_exactly(earlier, service)) {
            return wrong("a rollback restored the wrong route");
        }
    }
    if let Ok(Outcome::Shifted(routed) | Outcome::RolledBack(routed)) = &applied.outcome {
        let here = routed.changes.iter().all(|change| {
            let service = now.service(&change.service);
            service.is_some_and(|service| service.route_revision() == at.revision())
        });
        if routed.effect == Effect::Changed && !here {
            return wrong("a route change spans multiple revisions");
        }
    }
    Ok(())
}

/// Compares two registries, ignoring the request records kept for deduplication.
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

/// Returns whether a suspect instance shares its address with a newer one. Each simulated instance
/// is a separate process, so that always means the address was reused.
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

/// Returns `false` if a rollback didn't restore the requested revision's weights, or the ones that
/// the deploy record promised.
fn rolled_back_exactly(before: &Service, now: &Service) -> bool {
    let Some(rollback) = now.last_weight_change().filter(|change| {
        change.kind == ChangeKind::Rollback && change.revision > before.route_revision()
    }) else {
        return true;
    };

    let expected = match rollback.restored {
        Some(revision) => before
            .history()
            .find(|change| change.revision == revision)
            .map(|change| change.after.weights.clone()),
        None => before.rollback_weights(),
    };
    expected.is_none_or(|weights| weights == rollback.after.weights)
}
