//! Computes the weights that result from rolling back a release.
//!
//! These rules are also documented in `docs/guides/incident-response.md`:
//!
//! 1. Restore the weights from before the release, unless other groups have changed since.
//! 2. If they have, divide the traffic proportionally among the groups that most recently served
//!    it.
//! 3. Never increase a newer release's weight, except with `force` when no other group is left.

use std::sync::Arc;

use super::{RestoredRoute, RollbackMode, weighted_groups};
use crate::model::group::{Group, GroupState};
use crate::model::history::RouteChange;
use crate::model::name::GroupName;
use crate::model::notice::Notice;
use crate::model::rejection::{RollbackBlocked, percent};
use crate::model::route::{Route, Weights};
use crate::model::service::Service;

/// Returns a route that gives the `excluded` groups no weight, keeping the current policy and
/// rules.
///
/// `raise` is the change that gave them weight, or `None` if they got it from an initial or
/// recovered route.
pub(super) fn route_without(
    service: &Service,
    current: &Route,
    raise: Option<&RouteChange>,
    excluded: &[&GroupName],
    mode: RollbackMode,
) -> Result<RestoredRoute, RollbackBlocked> {
    let mut weighted = excluded
        .iter()
        .filter(|name| current.weights.get(name) > 0)
        .filter_map(|name| service.group(name));
    let release_number = weighted.clone().map(|group| group.release_number).max();

    let is_newer =
        |name: &GroupName| service.group(name).map(|group| group.release_number) > release_number;
    let has_instances =
        |name: &GroupName| service.group(name).is_some_and(|group| group.instances > 0);
    let can_serve = |name: &GroupName| match service.group_state(name) {
        Some(GroupState::Active) => !excluded.contains(&name),
        Some(GroupState::Standby) => {
            !excluded.contains(&name) && has_instances(name) && !is_newer(name)
        }
        _ => false,
    };

    // There are two candidates: the weights from before the release gained traffic (rule 1), and
    // the latest weights that include a usable group (rule 2).
    let last_serving = service
        .history()
        .find_map(|change| change.after.weights.filter_groups(can_serve));
    let before = raise.and_then(|raise| before_raise(service, current, raise));
    let restored_route = match (before, last_serving) {
        // Rule 1: no other group has changed since the release gained traffic.
        (Some(before), _) if !weighted.any(|group| group.were_others_changed) => before,
        // Other groups have changed, but both rules give the same weights.
        (Some(before), Some(last)) if before.route.weights == last => before,
        // Rule 2 found no usable group, so fall back to rule 1.
        (Some(before), None) => before,
        // Rule 2: the earlier weights are outdated or unavailable.
        (_, Some(last)) => {
            let warning = raise.map(|raise| {
                format!(
                    "the original weights were not restored because other groups have changed \
                     since {raise}"
                )
            });
            with_weights(current, last, warning)
        }
        (None, None) => return Err(no_other_group(service, current, raise)),
    };

    limit_newer_releases(
        service,
        current,
        restored_route,
        is_newer,
        has_instances,
        mode,
    )
}

/// Applies rule 3, which keeps newer releases from gaining weight in a rollback.
fn limit_newer_releases(
    service: &Service,
    current: &Route,
    restored_route: RestoredRoute,
    is_newer: impl Fn(&GroupName) -> bool,
    has_instances: impl Fn(&GroupName) -> bool,
    mode: RollbackMode,
) -> Result<RestoredRoute, RollbackBlocked> {
    let weights = &restored_route.route.weights;
    let rises =
        |(name, weight): &(&GroupName, u32)| is_newer(name) && *weight > current.weights.get(name);
    let Some((group, weight)) = weights.iter().find(rises) else {
        return Ok(restored_route);
    };

    // Try to keep newer releases at their current weights and give the rest to older groups. That
    // requires an older group with instances, because callers would redirect an empty group's share
    // to the newer release.
    let has_older = weights
        .iter()
        .any(|(name, _)| !is_newer(name) && has_instances(name));
    match weights.with_fixed(&current.weights, is_newer) {
        Some(weights) if has_older => {
            let warning = format!("{group} is a newer release, so its share is unchanged");
            Ok(with_weights(current, weights, Some(warning)))
        }
        _ if mode == RollbackMode::Forced => Ok(restored_route),
        _ => Err(RollbackBlocked::NewerRelease {
            service: service.name().clone(),
            group: group.clone(),
            weight,
        }),
    }
}

fn with_weights(current: &Route, weights: Weights, warning: Option<String>) -> RestoredRoute {
    RestoredRoute {
        route: Arc::new(current.with_weights(weights)),
        origin: None,
        warnings: warning.into_iter().map(Notice::from).collect(),
    }
}

/// Explains why no group is left to take over the traffic.
fn no_other_group(
    service: &Service,
    current: &Route,
    raise: Option<&RouteChange>,
) -> RollbackBlocked {
    let service = service.name().clone();
    let before = raise.and_then(|raise| raise.before.as_deref());
    match (before, current.weights.only()) {
        (Some(before), _) => RollbackBlocked::GroupsGone {
            service,
            groups: weighted_groups(before),
        },
        (None, Some(group)) => RollbackBlocked::FirstGroup {
            service,
            group: group.clone(),
        },
        (None, None) => RollbackBlocked::FirstRoute(service),
    }
}

/// Returns the current route with the weights from before `raise`.
///
/// The shares of removed and rolled-back groups are redistributed. Returns `None` if no group is
/// left.
fn before_raise(service: &Service, current: &Route, raise: &RouteChange) -> Option<RestoredRoute> {
    let before = raise.before.as_ref()?;
    let should_keep = |name: &GroupName| service.group(name).is_some_and(Group::can_be_restored);
    let weights = before.weights.filter_groups(should_keep)?;

    let omitted = before.weights.iter().filter(|(name, _)| !should_keep(name));
    let warnings = omitted.map(|(name, weight)| {
        let share = percent(weight);
        let state = match service.group_state(name) {
            Some(GroupState::RolledBack) => "rolled back",
            _ => "gone",
        };
        format!("group {name} is {state}, so its previous {share}% share goes to the other groups")
    });

    Some(RestoredRoute {
        warnings: warnings.map(Notice::from).collect(),
        route: Arc::new(current.with_restored_weights(weights, before)),
        origin: raise.before_origin,
    })
}
