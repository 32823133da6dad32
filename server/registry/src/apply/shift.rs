//! Plans a shift: the new route, and the warnings.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::guards::capacity::CapacityGuard;
use crate::model::command::{Change, ServiceShift, Share, Target};
use crate::model::group::Tally;
use crate::model::history::ChangeKind;
use crate::model::name::GroupName;
use crate::model::notice::Notice;
use crate::model::rejection::{Missing, Rejection, percent};
use crate::model::route::{BasisPoints, Route, Weights, even_share};
use crate::model::rule::Rule;
use crate::model::service::{NewRoute, Service};

/// The maximum number of groups that an error lists.
const GROUPS_LISTED_MAX: usize = 10;

/// The planned change of one service's route.
#[derive(Debug, Default)]
pub(crate) struct RoutePlan {
    /// The requested route, which may equal the current one. `None` if the request decides nothing.
    pub(crate) new: Option<NewRoute>,
    /// The groups that the change takes back.
    pub(crate) rolled_back: Vec<GroupName>,
    /// Warnings for the operator.
    pub(crate) warnings: Vec<Notice>,
}

/// Plans a shift of a service.
pub(crate) fn plan(
    service: &Service,
    current: &Route,
    request: &ServiceShift,
    change: &Change,
) -> Result<RoutePlan, Rejection> {
    check_groups(service, &request.target, change.retry)?;

    let (weights, kind) = resolve(service, current, &request.target, &service.tally())?;
    let lost = rounding_warnings(current, &weights, &request.target);

    let mut planned = plan_weights(service, current, request, change, (weights, kind))?;
    planned.warnings.extend(lost.into_iter().map(Notice::from));
    Ok(planned)
}

/// Plans a shift whose target has been resolved to weights.
pub(super) fn plan_weights(
    service: &Service,
    current: &Route,
    request: &ServiceShift,
    change: &Change,
    (weights, kind): (Weights, ChangeKind),
) -> Result<RoutePlan, Rejection> {
    let tallies = service.tally();
    let route = Route {
        policy: request.policy.unwrap_or(current.policy),
        rules: request.rules.as_ref().unwrap_or(&current.rules).clone(),
        ..current.next(weights)
    };
    let kind = match kind {
        ChangeKind::Policy if route.rules != current.rules => ChangeKind::Rules,
        kind => kind,
    };

    let mut warnings = Vec::new();
    for rule in route.rules.except(&current.rules) {
        warnings.extend(check_rule(service, rule, &tallies, change)?);
        warnings.extend(suspends_rollback(service, &rule.group));
    }

    let is_same = route.is_equivalent(current);
    if !is_same {
        let guard = CapacityGuard::new(service, current, &tallies);
        warnings.extend(guard.check(current, &route, request, change.force)?);
    }

    // A request for the current route confirms that route, and reported routes then no longer
    // count. A job that only sets the same policy again and again must not have that effect,
    // because it does not decide about the weights.
    let sets_route = !is_same || request.target != Target::Keep;
    let new = NewRoute {
        route: Arc::new(route),
        kind,
        restored: None,
    };
    Ok(RoutePlan {
        new: sets_route.then_some(new),
        rolled_back: Vec::new(),
        warnings: warnings.into_iter().map(Notice::from).collect(),
    })
}

/// The error for a group that a service does not have.
pub(crate) fn unknown_group(service: &Service, group: &GroupName) -> Rejection {
    let known = service.groups().map(|group| group.name.clone());
    Rejection::NotFound(Missing::Group {
        service: service.name().clone(),
        group: group.clone(),
        known: known.take(GROUPS_LISTED_MAX).collect(),
    })
}

/// Checks each group that gets weight.
pub(crate) fn check_groups(
    service: &Service,
    target: &Target,
    retry: bool,
) -> Result<(), Rejection> {
    named_groups(target)
        .into_iter()
        .try_for_each(|name| check_group(service, name, retry))
}

/// The groups to which a target gives weight.
pub(crate) fn named_groups(target: &Target) -> Vec<&GroupName> {
    match target {
        Target::Weights(weights) => weights.iter().map(|(group, _)| group).collect(),
        Target::SwitchTo(group) | Target::Canary { group, .. } => vec![group],
        Target::Keep => Vec::new(),
    }
}

/// Checks that a group exists, is not being torn down, and is not rolled back.
fn check_group(service: &Service, name: &GroupName, retry: bool) -> Result<(), Rejection> {
    match service.group(name) {
        None => Err(unknown_group(service, name)),
        Some(_) if name.is_remote() => Err(Rejection::GroupRemote(name.clone())),
        Some(group) if group.retiring => Err(Rejection::GroupRetiring {
            service: service.name().clone(),
            group: name.clone(),
        }),
        Some(group) => match group.rollback() {
            Some(rollback) if !retry => Err(Rejection::RolledBack {
                service: service.name().clone(),
                group: name.clone(),
                by: rollback.to_string(),
            }),
            _ => Ok(()),
        },
    }
}

/// Checks the group of a new rule. Returns a warning if it has no ready instance.
fn check_rule(
    service: &Service,
    rule: &Rule,
    tallies: &BTreeMap<GroupName, Tally>,
    change: &Change,
) -> Result<Option<String>, Rejection> {
    let group = &rule.group;
    check_group(service, group, change.retry)?;
    if tallies.get(group).is_some_and(|tally| tally.ready > 0) {
        return Ok(None);
    }

    // A rule with a fallback is accepted, because its calls follow the weights and none fails. An
    // operator adds the fallback exactly when the group is down.
    if !change.force && !rule.fallback {
        return Err(Rejection::RuleWithoutInstance {
            service: service.name().clone(),
            group: group.clone(),
        });
    }
    let warning = format!("group {group} has no ready instance for the rule `{rule}`");
    Ok(Some(warning))
}

/// Warns if the group of a new rule was rolled back. The rule suspends the rollback, so the group
/// can also get calls that the rule does not match.
fn suspends_rollback(service: &Service, group: &GroupName) -> Option<String> {
    service.group(group)?.rolled_back_by.as_ref()?;
    Some(format!(
        "group {group} was rolled back. While it has a rule, it can also get fallback calls"
    ))
}

/// The new weights for a target, and the kind of the change.
pub(super) fn resolve(
    service: &Service,
    current: &Route,
    target: &Target,
    tallies: &BTreeMap<GroupName, Tally>,
) -> Result<(Weights, ChangeKind), Rejection> {
    match target {
        Target::Weights(weights) => Ok((weights.clone(), ChangeKind::Shift)),
        Target::SwitchTo(group) => Ok((Weights::single(group.clone()), ChangeKind::Switch)),
        Target::Keep => Ok((current.weights.clone(), ChangeKind::Policy)),
        Target::Canary { group, share, .. } => {
            let no_other_group = |requires_ready| Rejection::NoOtherGroup {
                service: service.name().clone(),
                group: group.clone(),
                requires_ready,
            };
            let share = match share {
                Share::BasisPoints(share) => *share,
                Share::Even => {
                    even_canary_share(current, group, tallies).map_err(no_other_group)?
                }
            };
            let Some(weights) = current.weights.with_share(group, share) else {
                let requires_ready = false;
                return Err(no_other_group(requires_ready));
            };
            Ok((weights, ChangeKind::Canary))
        }
    }
}

/// The even share of `group`. Fails if no other group with weight has ready
/// capacity. The error says whether there are other groups with weight.
fn even_canary_share(
    current: &Route,
    group: &GroupName,
    tallies: &BTreeMap<GroupName, Tally>,
) -> Result<BasisPoints, bool> {
    let ready = |name: &GroupName| tallies.get(name).map_or(0, |tally| tally.ready_capacity);
    let others = || current.weights.iter().filter(|(name, _)| *name != group);
    let capacity: u64 = others().map(|(name, _)| ready(name)).sum();
    if capacity == 0 {
        return Err(others().next().is_some());
    }
    Ok(even_share(ready(group), capacity))
}

/// Warns of groups that lose their weight because a canary leaves them a share
/// that rounds to 0.
fn rounding_warnings(current: &Route, new: &Weights, target: &Target) -> Vec<String> {
    let Target::Canary { group, .. } = target else {
        return Vec::new();
    };
    if new.only() == Some(group) {
        return Vec::new();
    }

    current
        .weights
        .iter()
        .filter(|(name, _)| new.get(name) == 0)
        .map(|(name, weight)| {
            let had = percent(weight);
            format!("group {name} had {had}% and gets 0%: its part of the rest rounds to 0")
        })
        .collect()
}
