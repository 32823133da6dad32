//! Plans a rollback: finds the earlier route to restore. It changes nothing.

mod full_route;
mod weights;

use std::collections::BTreeMap;
use std::sync::Arc;

use self::full_route::{at_revision, before_last_change};
use self::weights::route_without;
use crate::apply::shift::{RoutePlan, unknown_group};
use crate::guards::capacity::CapacityGuard;
use crate::model::command::{RollbackTarget, Undo};
use crate::model::destination::Level;
use crate::model::group::{Group, GroupState, Tally};
use crate::model::history::{ChangeKind, RouteChange};
use crate::model::name::{GroupName, ServiceName};
use crate::model::notice::{NextStep, Notice, Verb};
use crate::model::rejection::{Rejection, RollbackBlocked, TooFewReady};
use crate::model::revision::Revision;
use crate::model::route::{Route, shares};
use crate::model::service::{NewRoute, Service};
use crate::model::state::Registry;

/// The maximum number of commands that a refusal lists.
const CHOICES_MAX: usize = 10;

/// The route after a rollback.
struct RestoredRoute {
    route: Arc<Route>,
    /// The change that first created the route. `None` if the weights are new.
    origin: Option<Revision>,
    /// Warnings for the operator.
    warnings: Vec<Notice>,
}

impl Registry {
    /// The groups of a service whose rollback would be accepted and would change something. The
    /// only release of a service is not among them, and neither is one that a newer one replaces.
    ///
    /// The value for each group names another group that would be too small for its calls after
    /// the rollback, if there is one. As in a rollout, three quarters of the needed capacity are
    /// enough.
    pub fn rollback_candidates(
        &self,
        name: &ServiceName,
    ) -> BTreeMap<GroupName, Option<TooFewReady>> {
        let mut revocable = BTreeMap::new();
        let Ok((service, current)) = self.current(name, None) else {
            return revocable;
        };
        if service.groups().count() < 2 {
            return revocable;
        }

        let tallies = service.tally();
        let guard = CapacityGuard::new(service, current, &tallies);
        for group in service.groups() {
            let request = RollbackTarget {
                service: name.clone(),
                undo: Undo::Group(Some(group.name.clone())),
                expected: None,
            };
            let Ok(RoutePlan { new: Some(new), .. }) = plan(service, current, &request, false)
            else {
                continue;
            };

            // The capacity of the other region is not known here, and the operator has allowed it.
            if fails_over(service, &new.route, std::slice::from_ref(&group.name)) {
                revocable.insert(group.name.clone(), None);
                continue;
            }

            let too_small = new
                .route
                .weights
                .iter()
                .filter(|(gaining, weight)| *weight > current.weights.get(gaining))
                .filter_map(|(gaining, weight)| guard.shortage(gaining, weight, None, false))
                .find(|shortage| !shortage.is_within_tolerance());
            revocable.insert(group.name.clone(), too_small);
        }
        revocable
    }
}

/// Plans a rollback of a service.
pub(crate) fn plan(
    service: &Service,
    current: &Route,
    request: &RollbackTarget,
    force: bool,
) -> Result<RoutePlan, Rejection> {
    let tallies = service.tally();
    let guard = CapacityGuard::new(service, current, &tallies);
    let shortages = |route: &Route, min_ready| {
        route
            .weights
            .iter()
            .filter_map(|(group, weight)| guard.shortage(group, weight, min_ready, false))
            .map(|shortage| Notice::from(shortage.to_string()))
            .collect::<Vec<_>>()
    };

    let mut rolled_back = Vec::new();
    let mut named_group = None;
    let mut earlier = match &request.undo {
        Undo::Group(group) => {
            rolled_back = groups_to_roll_back(service, group.as_ref());
            named_group = group.as_ref();
            if named_group.is_none() {
                check_no_newer_rule(service, current, &rolled_back)?;
            }

            let has_rules = named_group.is_some_and(|name| current.rules.targets(name));
            match already_undone(service, current, named_group) {
                None => without_group(service, current, named_group, force)?,
                Some(notice) if rolled_back.is_empty() && !has_rules => {
                    return Ok(RoutePlan {
                        new: None,
                        rolled_back,
                        warnings: [vec![notice], shortages(current, Some(1))].concat(),
                    });
                }
                // The group has no weight, but it must still be marked or lose its rules.
                Some(_) => same_weights(service, current, &rolled_back),
            }
        }
        Undo::LastChange => before_last_change(service, current)?,
        Undo::Since(revision) => at_revision(service, *revision)?,
    };

    let route = earlier.route;
    // Without `force`, the new weights must not leave the calls without any instance.
    let is_failover = fails_over(service, &route, &rolled_back);
    let has_destination = has_usable_instance(&route, &tallies) || is_failover;
    if !force && route.weights != current.weights && !has_destination {
        return Err(none_ready(service, current, &route));
    }

    // If the route stays, no group gains calls, so one ready instance is enough for each.
    let min_ready = (*route == *current).then_some(1);
    earlier.warnings.extend(shortages(&route, min_ready));
    // If callers have instances to use but none is READY, all of those are SUSPECT.
    if has_usable_instance(&route, &tallies)
        && check_ready(service, current, &route, &rolled_back).is_err()
    {
        earlier.warnings.push(suspect_warning(service, &route));
    }
    if is_failover {
        earlier.warnings.push(failover_warning(service, &route));
    }

    // A group that is taken back also loses its rules, which would still send calls to it.
    let should_keep = |name: &GroupName| Some(name) != named_group && !rolled_back.contains(name);
    let route = Arc::new(route.keep_rules(should_keep));
    Ok(RoutePlan {
        new: Some(NewRoute {
            route,
            kind: ChangeKind::Rollback,
            restored: earlier.origin,
        }),
        rolled_back,
        warnings: earlier.warnings,
    })
}

/// The warning that the groups with weight have only SUSPECT instances.
fn suspect_warning(service: &Service, route: &Route) -> Notice {
    let text = format!(
        "the instances of {} are suspect. If they are down, calls fail or go to other groups, also \
         dark ones",
        list(groups(route).iter()),
    );
    let status = NextStep::new("To check that", Verb::Status).service(service.name());
    Notice::new(text, status)
}

/// The warning that the groups with weight get no calls, because another region gets them.
fn failover_warning(service: &Service, route: &Route) -> Notice {
    let text = format!(
        "the calls go to another region until an instance of {} is ready",
        list(groups(route).iter()),
    );
    let status = NextStep::new("To follow that", Verb::Status).service(service.name());
    Notice::new(text, status)
}

// === one group ===

/// The groups that the rollback of `group` marks as rolled back.
///
/// A dark group is marked although it has no weight: a deploy script may be about to raise it. A
/// standby group is not marked. An operator may name it by mistake as the release to return to, and
/// it must stay available for that.
fn groups_to_roll_back(service: &Service, group: Option<&GroupName>) -> Vec<GroupName> {
    // Without a group, the rollback means the groups of the last raise, unless that was a return.
    let last_raise = match group {
        Some(_) => None,
        None => service.last_raise.as_ref().filter(|last| !last.is_return),
    };
    let raised = last_raise.into_iter().flat_map(|last| last.change.raised());
    let can_be_marked = |name: &&GroupName| {
        let state = service.group_state(name);
        matches!(
            state,
            Some(GroupState::Active | GroupState::Dark | GroupState::TornDown)
        )
    };

    group
        .into_iter()
        .chain(raised)
        .filter(can_be_marked)
        .cloned()
        .collect()
}

/// The current route, for the rollback of groups that have no weight.
fn same_weights(service: &Service, current: &Route, groups: &[GroupName]) -> RestoredRoute {
    let mut warnings = Vec::new();
    if !groups.is_empty() {
        let text = format!(
            "{} had no weight, so the weights stay. It is rolled back now, and gets no calls without --retry",
            list(groups.iter())
        );
        warnings.push(Notice::from(text));
    }

    RestoredRoute {
        route: Arc::new(current.clone()),
        origin: service.origin(),
        warnings,
    }
}

/// Refuses a rollback without a group if a dark group got a rule after the last raise. The operator
/// may mean that release, and the rollback would take back the one that has the calls.
fn check_no_newer_rule(
    service: &Service,
    current: &Route,
    excluded: &[GroupName],
) -> Result<(), Rejection> {
    let last = service.last_raise.as_ref();
    let has_newer_rule = |name: &&GroupName| {
        // A rule is older than the last raise if the route of that raise had it already.
        let had_rule_at_raise = last
            .is_some_and(|last| last.undone_by.is_none() && last.change.after.rules.targets(name));
        service.group_state(name) == Some(GroupState::Dark)
            && !excluded.contains(name)
            && !had_rule_at_raise
    };
    let Some(group) = current.rules.groups().find(has_newer_rule) else {
        return Ok(());
    };

    let name = service.name();
    let purpose = format!("To remove the rules of {group}");
    let mut choices = vec![
        NextStep::new(purpose, Verb::Rollback)
            .service(name)
            .target(group),
    ];
    choices.extend(rollback_choices(service, current, false));

    let cause = RollbackBlocked::NewerRule {
        service: name.clone(),
        group: group.clone(),
    };
    Err(Rejection::RollbackBlocked { cause, choices })
}

/// The warning that the group to take back has no traffic, and since when.
fn already_undone(service: &Service, current: &Route, group: Option<&GroupName>) -> Option<Notice> {
    let (groups, undone_by) = match group {
        None => {
            let last = service.last_raise.as_ref()?;
            let undone_by = last.undone_by.as_ref()?;
            (list(last.change.raised()), Some(undone_by))
        }
        Some(group) if current.weights.get(group) > 0 => return None,
        Some(group) => {
            let undone_by = change_that_emptied(service, group);
            // The service has no trace of this group. The caller reports it as unknown.
            if undone_by.is_none() && service.group(group).is_none() {
                return None;
            }
            (group.to_string(), undone_by)
        }
    };

    let since = undone_by.map_or_else(String::new, |change| format!(" since {change}"));
    let name = service.name();
    let state = group.and_then(|group| service.group_state(group));

    // If the group is rolled back already, the operator has repeated the command. The groups that
    // have weight now are then the good releases, so their rollback is not suggested.
    let mut next_steps = match state {
        Some(GroupState::RolledBack) => Vec::new(),
        _ => rollback_choices(service, current, false),
    };

    if next_steps.is_empty() {
        next_steps.push(NextStep::new("To list the earlier routes", Verb::History).service(name));
    }

    let standby_note = match state {
        Some(GroupState::Standby) => ", and it stays a standby group",
        _ => "",
    };
    let text = format!(
        "nothing to change: no calls of {name} go to {groups}{since}{standby_note}. The route is {}",
        shares(&current.weights)
    );
    Some(Notice { text, next_steps })
}

/// The change that took the calls from a group: its rollback, or else the change that undid its
/// raise, or else the newest change in the history that left it without weight.
fn change_that_emptied<'a>(
    service: &'a Service,
    group: &GroupName,
) -> Option<&'a Arc<RouteChange>> {
    let rollback = service
        .group(group)
        .and_then(|known| known.rolled_back_by.as_ref());
    if rollback.is_some() {
        return rollback;
    }

    if let Some(last) = &service.last_raise
        && last.undone_by.is_some()
        && last.change.raised().any(|name| name == group)
    {
        return last.undone_by.as_ref();
    }

    service
        .history()
        .find(|change| change.emptied().any(|name| name == group))
}

/// The route in which a group, or the groups of the last raise, have no weight.
fn without_group(
    service: &Service,
    current: &Route,
    group: Option<&GroupName>,
    force: bool,
) -> Result<RestoredRoute, Rejection> {
    let reject = |cause| Err(rollback_blocked(service, current, cause));
    let name = || service.name().clone();

    let (raise, excluded): (_, Vec<&GroupName>) = match (group, &service.last_raise) {
        (Some(group), _) => {
            let known = service
                .group(group)
                .ok_or_else(|| unknown_group(service, group))?;
            (known.raise.as_deref(), vec![group])
        }
        (None, None) => return reject(RollbackBlocked::FirstRoute(name())),
        (None, Some(last)) if last.is_return => {
            return reject(RollbackBlocked::Returned {
                service: name(),
                groups: last.change.raised().cloned().collect(),
                change: last.change.to_string(),
            });
        }
        (None, Some(last)) => (Some(&*last.change), last.change.raised().collect()),
    };

    route_without(service, current, raise, &excluded, force).or_else(reject)
}

// === what to do instead ===

/// The refusal of a rollback, with the commands that an operator may use instead.
fn rollback_blocked(service: &Service, current: &Route, cause: RollbackBlocked) -> Rejection {
    let mut choices = match cause {
        RollbackBlocked::NewerRelease { .. } | RollbackBlocked::NoneReady { .. } => Vec::new(),
        // After a return, the older release may be the bad one too. So the choices include forced
        // rollbacks, which give calls to the newer release.
        RollbackBlocked::Returned { .. } => rollback_choices(service, current, true),
        _ => rollback_choices(service, current, false),
    };
    if choices.is_empty() {
        choices = switch_choices(service, current);
    }
    Rejection::RollbackBlocked { cause, choices }
}

/// The commands that give all calls to a ready group. A group that has weight or was taken back may
/// be the bad release, so it is left out.
fn switch_choices(service: &Service, current: &Route) -> Vec<NextStep> {
    let tallies = service.tally();
    let is_choice = |group: &&Group| {
        !group.retiring
            && !group.name.is_remote()
            && !group.was_undone
            && group.rollback().is_none()
            && current.weights.get(&group.name) == 0
            && tallies
                .get(&group.name)
                .is_some_and(|tally| tally.ready > 0)
    };

    let switch = |group: &Group| {
        NextStep::new(format!("To give {} all calls", group.name), Verb::Switch)
            .service(service.name())
            .target(&group.name)
    };

    let choices = service.groups().filter(is_choice).map(switch);
    choices.take(CHOICES_MAX).collect()
}

/// The commands that take one group back, each with the resulting weights. With `may_force`, also
/// those that give a newer release more calls.
fn rollback_choices(service: &Service, current: &Route, may_force: bool) -> Vec<NextStep> {
    let tallies = service.tally();
    let rollback = |name: &GroupName| {
        let raise = service.group(name)?.raise.as_deref();
        let plan = |force| route_without(service, current, raise, &[name], force).ok();
        let route = plan(may_force)?.route;
        let verb = match plan(false) {
            Some(_) => Verb::Rollback,
            None => Verb::ForceRollback,
        };

        let weights = shares(&route.weights);
        let mut groups = route
            .weights
            .iter()
            .filter_map(|(name, _)| service.group(name));
        let note = if groups.any(|group| group.was_undone) {
            ", taken back before"
        } else {
            ""
        };
        let purpose = format!("To take {name} back ({weights}{note})");

        let step = NextStep::new(purpose, verb)
            .service(service.name())
            .target(name);
        has_usable_instance(&route, &tallies).then_some(step)
    };

    let weighted = current.weights.iter().map(|(name, _)| name);
    weighted.filter_map(rollback).take(CHOICES_MAX).collect()
}

/// Whether a group with weight has an instance that callers use. That includes SUSPECT ones: in an
/// outage, live instances often fail to reach the registry for some seconds.
fn has_usable_instance(route: &Route, tallies: &BTreeMap<GroupName, Tally>) -> bool {
    route
        .weights
        .iter()
        .filter_map(|(name, _)| tallies.get(name))
        .any(|tally| tally.ready + tally.suspect > 0)
}

/// Whether the calls go to another region under `route`, once some groups are `rolled_back`.
fn fails_over(service: &Service, route: &Route, rolled_back: &[GroupName]) -> bool {
    let mut tallies = service.tally();
    tallies.retain(|name, _| !rolled_back.contains(name));
    service.destination(route, &tallies).level == Level::Remote
}

/// Refuses a planned rollback whose new weights have no READY instance, unless the calls then go to
/// another region.
pub(crate) fn check_ready(
    service: &Service,
    current: &Route,
    new: &Route,
    rolled_back: &[GroupName],
) -> Result<(), Rejection> {
    let tallies = service.tally();
    let mut weighted = new.weights.iter().filter_map(|(name, _)| tallies.get(name));
    if new.weights == current.weights
        || weighted.any(|tally| tally.ready > 0)
        || fails_over(service, new, rolled_back)
    {
        return Ok(());
    }
    Err(none_ready(service, current, new))
}

fn none_ready(service: &Service, current: &Route, new: &Route) -> Rejection {
    let cause = RollbackBlocked::NoneReady {
        service: service.name().clone(),
        groups: groups(new),
    };
    rollback_blocked(service, current, cause)
}

/// The groups that have weight in a route.
fn groups(route: &Route) -> Vec<GroupName> {
    route.weights.iter().map(|(name, _)| name.clone()).collect()
}

fn list<'a>(groups: impl Iterator<Item = &'a GroupName>) -> String {
    let names: Vec<&str> = groups.map(GroupName::as_str).collect();
    names.join(", ")
}
