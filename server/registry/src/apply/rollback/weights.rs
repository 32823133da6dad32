//! Chooses the weights after the rollback of a release. docs/guides/incident-response.md states this rule.
//!
//! 1. The weights from before the release return, unless other groups were changed since.
//! 2. Otherwise, the groups that had calls last share them in their proportions.
//! 3. A newer release keeps its weight. Only `force` gives it more, if no other group is left.

use std::sync::Arc;

use super::{RestoredRoute, groups};
use crate::model::group::{Group, GroupState};
use crate::model::history::RouteChange;
use crate::model::name::GroupName;
use crate::model::notice::Notice;
use crate::model::rejection::{RollbackBlocked, percent};
use crate::model::route::{Route, Weights};
use crate::model::service::Service;

/// The route without the groups `excluded`. It has the current policy and rules. `raise` is the change
/// that gave them weight; a first route and a recovered one have none.
pub(super) fn route_without(
    service: &Service,
    current: &Route,
    raise: Option<&RouteChange>,
    excluded: &[&GroupName],
    force: bool,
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

    // There are two candidates: the newest weights in the history that have groups which can take
    // calls, and the weights from before the raise. Rules 1 and 2 choose between them.
    let last_serving = service
        .history()
        .find_map(|change| change.after.weights.keep(can_serve));
    let before = raise.and_then(|raise| before_raise(service, current, raise));
    let earlier = match (before, last_serving) {
        (Some(before), _) if !weighted.any(|group| group.were_others_changed) => before,
        (Some(before), Some(last)) if before.route.weights == last => before,
        (Some(before), None) => before,
        (_, Some(last)) => {
            let warning = raise.map(|raise| {
                format!("other groups were changed since {raise}, so the weights from before it do not return")
            });
            with_weights(current, last, warning)
        }
        (None, None) => return Err(no_other_group(service, current, raise)),
    };

    limit_newer_releases(service, current, earlier, is_newer, has_instances, force)
}

/// Applies rule 3: a release that is newer than the one that is taken back gains no weight.
fn limit_newer_releases(
    service: &Service,
    current: &Route,
    earlier: RestoredRoute,
    is_newer: impl Fn(&GroupName) -> bool,
    has_instances: impl Fn(&GroupName) -> bool,
    force: bool,
) -> Result<RestoredRoute, RollbackBlocked> {
    let weights = &earlier.route.weights;
    let rises =
        |(name, weight): &(&GroupName, u32)| is_newer(name) && *weight > current.weights.get(name);
    let Some((group, weight)) = weights.iter().find(rises) else {
        return Ok(earlier);
    };

    // The rest of the calls needs an older group that has instances. Callers would send the share
    // of a group without instances to the newer release after all.
    let has_older = weights
        .iter()
        .any(|(name, _)| !is_newer(name) && has_instances(name));
    match weights.with_fixed(&current.weights, is_newer) {
        Some(weights) if has_older => {
            let warning = format!("{group} is a newer release, so it keeps its share");
            Ok(with_weights(current, weights, Some(warning)))
        }
        _ if force => Ok(earlier),
        _ => Err(RollbackBlocked::NewerRelease {
            service: service.name().clone(),
            group: group.clone(),
            weight,
        }),
    }
}

fn with_weights(current: &Route, weights: Weights, warning: Option<String>) -> RestoredRoute {
    RestoredRoute {
        route: Arc::new(current.next(weights)),
        origin: None,
        warnings: warning.into_iter().map(Notice::from).collect(),
    }
}

/// The reason for the refusal if no group is left that could take the calls.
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
            groups: groups(before),
        },
        (None, Some(group)) => RollbackBlocked::FirstGroup {
            service,
            group: group.clone(),
        },
        (None, None) => RollbackBlocked::FirstRoute(service),
    }
}

/// The route with the weights from before `raise` and the current policy and rules. The shares of
/// groups that are gone or rolled back go to the other groups. `None` if no group is left.
fn before_raise(service: &Service, current: &Route, raise: &RouteChange) -> Option<RestoredRoute> {
    let before = raise.before.as_ref()?;
    let should_keep = |name: &GroupName| service.group(name).is_some_and(Group::can_be_restored);
    let weights = before.weights.keep(should_keep)?;

    let omitted = before.weights.iter().filter(|(name, _)| !should_keep(name));
    let warnings = omitted.map(|(name, weight)| {
        let had = percent(weight);
        let now = match service.group_state(name) {
            Some(GroupState::RolledBack) => "rolled back",
            _ => "gone",
        };
        format!("group {name} had {had}% and is {now}: the other groups get its share")
    });

    Some(RestoredRoute {
        warnings: warnings.map(Notice::from).collect(),
        route: Arc::new(current.restored(weights, before)),
        origin: raise.before_origin,
    })
}
