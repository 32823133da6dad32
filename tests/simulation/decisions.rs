//! Checks that no command accidentally undoes an operator's decision.

use std::collections::BTreeSet;

use trimtab_registry::command::{Change, Command, ServiceShift, Shift, Target, Undo};
use trimtab_registry::name::GroupName;
use trimtab_registry::revision::Position;
use trimtab_registry::route::{WHOLE, Weights};
use trimtab_registry::service::Service;
use trimtab_registry::state::Registry;

/// Compares the registry before and after a command.
pub(crate) fn check(
    before: &Registry,
    now: &Registry,
    at: Position,
    command: &Command,
) -> Result<(), &'static str> {
    // Aborting a multi-service rollout rolls back all of its services, even those that have had a
    // newer rollout since.
    let updated = match command {
        Command::UpdateRollout(asked) => Some(&asked.service),
        _ => None,
    };
    for new in now.services() {
        let Some(old) = before.service(new.name()) else {
            continue;
        };
        let undo = match command {
            Command::Rollback(rollback) if old.route_revision() != new.route_revision() => {
                let mut targets = rollback.targets.iter();
                let target = targets.find(|target| target.service == *new.name());
                target.map(|target| &target.undo)
            }
            _ => None,
        };
        let may_lift = matches!(command, Command::Shift(shift) if shift.change.redeploy)
            || matches!(undo, Some(Undo::Since(_)));
        for group in new.groups() {
            let was_marked =
                (old.group(&group.name)).is_some_and(|old| old.rolled_back_by.is_some());
            let is_marked = group.rolled_back_by.is_some();
            if is_marked && new.weight(&group.name) > 0 {
                return Err("a rolled-back group has weight");
            }
            let has_rule = (new.route()).is_some_and(|route| route.rules.targets(&group.name));
            let had_rule = (old.route()).is_some_and(|route| route.rules.targets(&group.name));
            let is_under_test = was_marked && (had_rule || may_lift);
            if has_rule && ((is_marked && !is_under_test) || group.retiring) {
                return Err("a rule targets a rolled-back or torn-down group");
            }
            // `rollouts/checks.rs` checks when a canary may get weight.
            let is_canary = |registry: &Registry| {
                let services = updated.into_iter().chain([new.name()]);
                services
                    .filter_map(|service| registry.rollouts().for_service(service).next())
                    .filter_map(|newest| newest.canary(new.name()))
                    .any(|canary| canary.group == group.name)
            };
            if is_canary(before) || is_canary(now) {
                continue;
            }
            if was_marked && !is_marked && !may_lift {
                return Err("a group lost its rolled-back state");
            }
            // A group that is recreated after a teardown keeps its rolled-back state.
            let is_new = group.created == at.revision();
            let is_replaced_canary =
                matches!(command, Command::Shift(_) | Command::StartRollout(_))
                    && old.is_deployed(&group.name)
                    && (1..WHOLE).contains(&old.weight(&group.name));
            if is_marked
                && !was_marked
                && !is_new
                && !is_replaced_canary
                && !matches!(undo, Some(Undo::Group(_)))
            {
                return Err("a group was marked as rolled back without a rollback targeting it");
            }
        }
        if let Some(Undo::Group(Some(group))) = undo {
            if (new.group(group)).is_some_and(|group| group.rolled_back_by.is_none()) {
                return Err("a rollback did not mark its group");
            }
            if !keeps_other_groups(old, new, group) {
                return Err("a rollback undid a decision about other groups");
            }
        }
        let is_report = matches!(command, Command::Register(_));
        if is_report && old.route() != new.route() && !would_hold(before, old, at, command) {
            return Err("a reported route would replace one set by an operator");
        }
    }
    Ok(())
}

/// Returns `false` if another group gained weight after `group` did, yet rolling back `group`
/// changed which other groups have weight.
fn keeps_other_groups(old: &Service, new: &Service, group: &GroupName) -> bool {
    let others = |weights: &Weights| -> BTreeSet<GroupName> {
        let names = weights.iter().map(|(name, _)| name.clone());
        names.filter(|name| name != group).collect()
    };
    let (Some(old_route), Some(new_route)) = (old.route(), new.route()) else {
        return true;
    };
    let current = others(&old_route.weights);
    let routes = old.history().map(|change| &change.after.weights);
    let mut since_raise = routes.take_while(|weights| weights.get(group) > 0);
    let were_changed = since_raise.any(|weights| !others(weights).is_superset(&current));
    !were_changed || others(&new_route.weights) == current
}

/// Returns whether the route would survive `registration` if an operator had just set it.
///
/// Scripts start too late in a run to hit this race, so it's replayed on a copy of the registry.
fn would_hold(before: &Registry, old: &Service, at: Position, registration: &Command) -> bool {
    let Some(route) = old.route() else {
        return true;
    };
    let shifts = vec![ServiceShift {
        service: old.name().clone(),
        target: Target::Weights(route.weights.clone()),
        expected: None,
        min_ready: None,
        policy: None,
        rules: None,
    }];
    let change = Change::default();
    let mut registry = before.clone();
    let _ = registry.apply(at, &Command::Shift(Shift { shifts, change }));
    let index = at.index + 1;
    let _ = registry.apply(Position { index, ..at }, registration);
    registry.service(old.name()).and_then(Service::route) == Some(route)
}
