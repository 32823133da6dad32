//! Plans rollbacks without modifying the registry.
//!
//! A rollback either takes traffic away from one release (`weights`) or restores an entire earlier
//! route (`full_route`). Guessing the operator's intent could restore a bad release, so an
//! ambiguous request is rejected with a list of explicit alternatives.

mod full_route;
mod weights;

use std::collections::BTreeMap;
use std::sync::Arc;

use self::full_route::{at_revision, before_last_change};
use self::weights::route_without;
use crate::apply::shift::{RoutePlan, unknown_group};
use crate::guards::capacity::{CapacityGuard, MinReady};
use crate::model::command::{Change, RollbackTarget, Undo};
use crate::model::destination::Level;
use crate::model::group::{Group, GroupState, Tally};
use crate::model::history::{ChangeKind, RouteChange};
use crate::model::name::{GroupName, ServiceName};
use crate::model::notice::{NextStep, Notice, Verb};
use crate::model::rejection::{Rejection, RollbackBlocked, TooFewReady};
use crate::model::revision::Revision;
use crate::model::route::{Route, format_weights};
use crate::model::service::{NewRoute, Service};
use crate::model::state::Registry;

/// Maximum number of alternatives to suggest in a rejection.
const CHOICES_MAX: usize = 10;

/// Whether a rollback is subject to the guards that `force` overrides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RollbackMode {
    Guarded,
    /// Traffic may go to a newer release, or to groups with no usable instances.
    Forced,
}

impl RollbackMode {
    pub(crate) fn requested_by(change: &Change) -> Self {
        if change.force {
            Self::Forced
        } else {
            Self::Guarded
        }
    }
}

/// The route after a rollback.
struct RestoredRoute {
    route: Arc<Route>,
    /// The revision that originally created the route, or `None` if the weights are new.
    origin: Option<Revision>,
    warnings: Vec<Notice>,
}

impl Registry {
    /// Returns the groups that can be rolled back without `force`, each with the capacity shortage
    /// that its rollback would cause, if any.
    ///
    /// As in a rollout, a shortage means less than 75% of the required capacity.
    ///
    /// A group is omitted if it's the service's only release, or if rolling it back would change
    /// nothing or send traffic to a newer release.
    pub fn rollback_candidates(
        &self,
        name: &ServiceName,
    ) -> BTreeMap<GroupName, Option<TooFewReady>> {
        let mut candidates = BTreeMap::new();
        let Ok((service, current)) = self.service_and_route(name, None) else {
            return candidates;
        };
        if service.groups().count() < 2 {
            return candidates;
        }

        let tallies = service.tally();
        let guard = CapacityGuard::new(service, current, &tallies);
        for group in service.groups() {
            let request = RollbackTarget {
                service: name.clone(),
                undo: Undo::Group(Some(group.name.clone())),
                expected: None,
            };
            let Ok(RoutePlan { new: Some(new), .. }) =
                plan(service, current, &request, RollbackMode::Guarded)
            else {
                continue;
            };

            // Skip the capacity check on failover: the other region's capacity is unknown, and the
            // operator has opted in to using it.
            if fails_over(service, &new.route, std::slice::from_ref(&group.name)) {
                candidates.insert(group.name.clone(), None);
                continue;
            }

            let too_small = new
                .route
                .weights
                .iter()
                .filter(|(gaining, weight)| *weight > current.weights.get(gaining))
                .filter_map(|(gaining, weight)| {
                    guard.shortage(gaining, weight, MinReady::Proportional)
                })
                .find(|shortage| !shortage.is_within_tolerance());
            candidates.insert(group.name.clone(), too_small);
        }
        candidates
    }
}

/// Plans one service's rollback.
pub(crate) fn plan(
    service: &Service,
    current: &Route,
    request: &RollbackTarget,
    mode: RollbackMode,
) -> Result<RoutePlan, Rejection> {
    let tallies = service.tally();
    let guard = CapacityGuard::new(service, current, &tallies);
    let shortages = |route: &Route, min_ready| {
        route
            .weights
            .iter()
            .filter_map(|(group, weight)| guard.shortage(group, weight, min_ready))
            .map(|shortage| Notice::from(shortage.to_string()))
            .collect::<Vec<_>>()
    };

    let mut rolled_back = Vec::new();
    let mut named_group = None;
    let restored_route = match &request.undo {
        Undo::Group(group) => {
            rolled_back = groups_to_roll_back(service, group.as_ref());
            named_group = group.as_ref();
            if named_group.is_none() {
                check_no_newer_rule(service, current, &rolled_back)?;
            }

            let has_rules = named_group.is_some_and(|name| current.rules.targets(name));
            match already_undone_notice(service, current, named_group) {
                None => without_group(service, current, named_group, mode)?,
                Some(notice) if rolled_back.is_empty() && !has_rules => {
                    return Ok(RoutePlan {
                        new: None,
                        rolled_back,
                        warnings: [vec![notice], shortages(current, MinReady::Instances(1))]
                            .concat(),
                    });
                }
                // The group has no weight, but still needs to be marked as rolled back or have its
                // rules removed.
                Some(_) => same_weights(service, current, &rolled_back),
            }
        }
        Undo::LastChange => before_last_change(service, current)?,
        Undo::Since(revision) => at_revision(service, *revision)?,
    };

    let RestoredRoute {
        route,
        origin,
        mut warnings,
    } = restored_route;

    // Unless forced, a rollback must leave traffic with somewhere to go.
    let is_failover = fails_over(service, &route, &rolled_back);
    let has_destination = has_usable_instance(&route, &tallies) || is_failover;
    if mode == RollbackMode::Guarded && route.weights != current.weights && !has_destination {
        return Err(none_ready_rejection(service, current, &route));
    }

    // An unchanged route adds no load, so only warn about groups with no ready instances.
    let min_ready = if *route == *current {
        MinReady::Instances(1)
    } else {
        MinReady::Proportional
    };
    warnings.extend(shortages(&route, min_ready));

    // If there are usable instances but none is READY, they must all be SUSPECT.
    if has_usable_instance(&route, &tallies)
        && check_ready(service, current, &route, &rolled_back).is_err()
    {
        warnings.push(suspect_warning(service, &route));
    }
    if is_failover {
        warnings.push(failover_warning(service, &route));
    }

    // Remove the rolled-back groups' rules, which would otherwise keep sending them traffic.
    let should_keep = |name: &GroupName| Some(name) != named_group && !rolled_back.contains(name);
    let route = Arc::new(route.filter_rules(should_keep));
    Ok(RoutePlan {
        new: Some(NewRoute {
            route,
            kind: ChangeKind::Rollback,
            restored: origin,
        }),
        rolled_back,
        warnings,
    })
}

/// Builds the warning for a route whose usable instances are all SUSPECT.
fn suspect_warning(service: &Service, route: &Route) -> Notice {
    let text = format!(
        "the instances in {} are suspect. If they're down, requests will fail or fall back to \
         other groups, including dark ones",
        format_groups(weighted_groups(route).iter()),
    );
    let status = NextStep::new("To check their status", Verb::Status).service(service.name());
    Notice::new(text, status)
}

/// Builds the warning for a route that fails over to another region.
fn failover_warning(service: &Service, route: &Route) -> Notice {
    let text = format!(
        "traffic will fail over to another region until {} has a ready instance",
        format_groups(weighted_groups(route).iter()),
    );
    let status = NextStep::new("To check progress", Verb::Status).service(service.name());
    Notice::new(text, status)
}

// === Group rollbacks ===

/// Returns the groups to mark as rolled back.
///
/// A dark group is marked even though it has no weight, because a deploy script may be about to
/// send it traffic. A standby group is never marked. The operator may have mistakenly named the
/// release to roll back *to*, and that release must stay available.
fn groups_to_roll_back(service: &Service, group: Option<&GroupName>) -> Vec<GroupName> {
    // If no group was named, default to the groups that most recently gained weight. There is no
    // default if that change moved traffic back to an older release.
    let last_raise = match group {
        Some(_) => None,
        None => service.last_raise.as_ref().filter(|last| !last.is_return),
    };
    let raised = last_raise
        .into_iter()
        .flat_map(|last| last.change.raised_groups());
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

/// Keeps the current route when the groups being rolled back have no weight.
fn same_weights(service: &Service, current: &Route, groups: &[GroupName]) -> RestoredRoute {
    let mut warnings = Vec::new();
    if !groups.is_empty() {
        let text = format!(
            "{} had no weight, so the weights are unchanged. It's now marked as rolled back and \
             won't receive traffic without --retry",
            format_groups(groups.iter())
        );
        warnings.push(Notice::from(text));
    }

    RestoredRoute {
        route: Arc::new(current.clone()),
        origin: service.origin(),
        warnings,
    }
}

/// Rejects a rollback that names no group if a dark group got a rule after the last weight
/// increase.
///
/// Such a request is ambiguous. By default it would roll back the active release, but the operator
/// may mean the dark release.
fn check_no_newer_rule(
    service: &Service,
    current: &Route,
    excluded: &[GroupName],
) -> Result<(), Rejection> {
    let last = service.last_raise.as_ref();
    let has_newer_rule = |name: &&GroupName| {
        // A rule isn't newer than the last weight increase if the group already had one at that
        // point. This only applies if the increase hasn't been undone.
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
    let purpose = format!("To remove the rules for {group}");
    let mut choices = vec![
        NextStep::new(purpose, Verb::Rollback)
            .service(name)
            .target(group),
    ];
    choices.extend(rollback_choices(service, current, RollbackMode::Guarded));

    let cause = RollbackBlocked::NewerRule {
        service: name.clone(),
        group: group.clone(),
    };
    Err(Rejection::RollbackBlocked { cause, choices })
}

/// Returns a notice if the group to roll back already has no weight.
fn already_undone_notice(
    service: &Service,
    current: &Route,
    group: Option<&GroupName>,
) -> Option<Notice> {
    let (groups, undone_by) = match group {
        None => {
            let last = service.last_raise.as_ref()?;
            let undone_by = last.undone_by.as_ref()?;
            (format_groups(last.change.raised_groups()), Some(undone_by))
        }
        Some(group) if current.weights.get(group) > 0 => return None,
        Some(group) => {
            let undone_by = change_that_emptied(service, group);
            // There is no record of this group, so let `without_group` report it as unknown.
            if undone_by.is_none() && service.group(group).is_none() {
                return None;
            }
            (group.to_string(), undone_by)
        }
    };

    let since = undone_by.map_or_else(String::new, |change| format!(", following {change}"));
    let name = service.name();
    let state = group.and_then(|group| service.group_state(group));

    // If the group is already rolled back, this is a repeated command. The active groups are the
    // good releases, so don't suggest rolling them back.
    let mut next_steps = match state {
        Some(GroupState::RolledBack) => Vec::new(),
        _ => rollback_choices(service, current, RollbackMode::Guarded),
    };

    if next_steps.is_empty() {
        next_steps.push(NextStep::new("To list earlier routes", Verb::History).service(name));
    }

    let standby_note = match state {
        Some(GroupState::Standby) => ", and remains on standby",
        _ => "",
    };
    let text = format!(
        "nothing to change: {name} {groups} already receives no traffic{since}{standby_note}. \
         The weights are {}",
        format_weights(&current.weights)
    );
    Some(Notice { text, next_steps })
}

/// Returns the change that removed a group's traffic.
///
/// The candidates, in order, are the group's rollback, the change that undid its last weight
/// increase, and the latest history entry that set its weight to 0.
fn change_that_emptied<'a>(
    service: &'a Service,
    group: &GroupName,
) -> Option<&'a Arc<RouteChange>> {
    let rollback = service
        .group(group)
        .and_then(|group| group.rolled_back_by.as_ref());
    if rollback.is_some() {
        return rollback;
    }

    if let Some(last) = &service.last_raise
        && last.undone_by.is_some()
        && last.change.raised_groups().any(|name| name == group)
    {
        return last.undone_by.as_ref();
    }

    service
        .history()
        .find(|change| change.emptied_groups().any(|name| name == group))
}

/// Computes a route that gives `group` no weight. `None` selects the groups that most recently
/// gained weight.
fn without_group(
    service: &Service,
    current: &Route,
    group: Option<&GroupName>,
    mode: RollbackMode,
) -> Result<RestoredRoute, Rejection> {
    let reject = |cause| Err(rollback_blocked(service, current, cause));
    let service_name = || service.name().clone();

    let (raise, excluded): (_, Vec<&GroupName>) = match (group, &service.last_raise) {
        (Some(name), _) => {
            let group = service
                .group(name)
                .ok_or_else(|| unknown_group(service, name))?;
            (group.raise.as_deref(), vec![name])
        }
        (None, None) => return reject(RollbackBlocked::FirstRoute(service_name())),
        (None, Some(last)) if last.is_return => {
            return reject(RollbackBlocked::Returned {
                service: service_name(),
                groups: last.change.raised_groups().cloned().collect(),
                change: last.change.to_string(),
            });
        }
        (None, Some(last)) => (Some(&*last.change), last.change.raised_groups().collect()),
    };

    route_without(service, current, raise, &excluded, mode).or_else(reject)
}

// === Suggested alternatives ===

/// Builds the rejection for a blocked rollback, including suggested alternatives.
fn rollback_blocked(service: &Service, current: &Route, cause: RollbackBlocked) -> Rejection {
    let mut choices = match cause {
        RollbackBlocked::NewerRelease { .. } | RollbackBlocked::NoneReady { .. } => Vec::new(),
        // The last change returned traffic to an older release, but that release could be bad too.
        // Also suggest forced rollbacks, which send traffic to the newer release.
        RollbackBlocked::Returned { .. } => {
            rollback_choices(service, current, RollbackMode::Forced)
        }
        RollbackBlocked::FirstRoute(_)
        | RollbackBlocked::FirstGroup { .. }
        | RollbackBlocked::NewerRule { .. }
        | RollbackBlocked::GroupsGone { .. } => {
            rollback_choices(service, current, RollbackMode::Guarded)
        }
    };
    if choices.is_empty() {
        choices = switch_choices(service, current);
    }
    Rejection::RollbackBlocked { cause, choices }
}

/// Suggests switching to each ready group.
///
/// Active and reverted groups are left out, since they may be the bad release.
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
        NextStep::new(
            format!("To send all traffic to {}", group.name),
            Verb::Switch,
        )
        .service(service.name())
        .target(&group.name)
    };

    let choices = service.groups().filter(is_choice).map(switch);
    choices.take(CHOICES_MAX).collect()
}

/// Suggests rolling back each active group, showing the resulting weights.
///
/// In forced mode, this includes rollbacks that send more traffic to a newer release.
fn rollback_choices(service: &Service, current: &Route, mode: RollbackMode) -> Vec<NextStep> {
    let tallies = service.tally();
    let rollback = |name: &GroupName| {
        let raise = service.group(name)?.raise.as_deref();
        let plan = |mode| route_without(service, current, raise, &[name], mode).ok();
        let route = plan(mode)?.route;
        let verb = match plan(RollbackMode::Guarded) {
            Some(_) => Verb::Rollback,
            None => Verb::ForceRollback,
        };

        let weights = format_weights(&route.weights);
        let mut groups = route
            .weights
            .iter()
            .filter_map(|(name, _)| service.group(name));
        let note = if groups.any(|group| group.was_undone) {
            ", previously rolled back"
        } else {
            ""
        };
        let purpose = format!("To roll back {name} (leaving {weights}{note})");

        let step = NextStep::new(purpose, verb)
            .service(service.name())
            .target(name);
        has_usable_instance(&route, &tallies).then_some(step)
    };

    let weighted = current.weights.iter().map(|(name, _)| name);
    weighted.filter_map(rollback).take(CHOICES_MAX).collect()
}

/// Returns whether any weighted group has a READY or SUSPECT instance.
///
/// SUSPECT instances count because, during an outage, healthy instances often lose contact with the
/// registry for a few seconds.
fn has_usable_instance(route: &Route, tallies: &BTreeMap<GroupName, Tally>) -> bool {
    route
        .weights
        .iter()
        .filter_map(|(name, _)| tallies.get(name))
        .any(|tally| tally.ready + tally.suspect > 0)
}

/// Returns whether `route` fails over to another region once `rolled_back` is excluded.
fn fails_over(service: &Service, route: &Route, rolled_back: &[GroupName]) -> bool {
    let mut tallies = service.tally();
    tallies.retain(|name, _| !rolled_back.contains(name));
    service.destination(route, &tallies).level == Level::Remote
}

/// Rejects new weights that have no READY instances, unless traffic can fail over to another
/// region.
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
    Err(none_ready_rejection(service, current, new))
}

fn none_ready_rejection(service: &Service, current: &Route, new: &Route) -> Rejection {
    let cause = RollbackBlocked::NoneReady {
        service: service.name().clone(),
        groups: weighted_groups(new),
    };
    rollback_blocked(service, current, cause)
}

fn weighted_groups(route: &Route) -> Vec<GroupName> {
    route.weights.iter().map(|(name, _)| name.clone()).collect()
}

fn format_groups<'a>(groups: impl Iterator<Item = &'a GroupName>) -> String {
    let names: Vec<&str> = groups.map(GroupName::as_str).collect();
    names.join(", ")
}
