//! Plans a shift's new route and warnings without modifying the registry.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::guards::capacity::CapacityGuard;
use crate::model::command::{Change, KnownRoute, ServiceShift, Share, Target};
use crate::model::group::{GroupState, Tally};
use crate::model::history::ChangeKind;
use crate::model::name::GroupName;
use crate::model::notice::Notice;
use crate::model::rejection::{DeployRejection, Missing, Rejection, percent};
use crate::model::route::{BasisPoints, Route, Weights, capped_proportional_share};
use crate::model::rule::Rule;
use crate::model::service::{NewRoute, Service};

/// Maximum number of groups to list in an error.
const GROUPS_LISTED_MAX: usize = 10;

/// A planned route change for one service.
#[derive(Debug, Default)]
pub(crate) struct RoutePlan {
    /// The route to set, or to confirm if it's already current. `None` if there is nothing to do.
    pub(crate) new: Option<NewRoute>,
    /// The releases that start a deploy.
    pub(crate) deployed: Vec<GroupName>,
    /// The report whose route this adopts after a restore, along with its deploy record.
    pub(crate) adopted: Option<Arc<KnownRoute>>,
    /// The group to mark as rolled back.
    pub(crate) rolled_back: Option<GroupName>,
    pub(crate) warnings: Vec<Notice>,
}

/// Plans one service's shift.
pub(crate) fn plan(
    service: &Service,
    current: &Route,
    request: &ServiceShift,
    change: &Change,
) -> Result<RoutePlan, Rejection> {
    check_groups(service, &request.target, change.redeploy)?;

    let (weights, kind) = resolve(service, current, &request.target, &service.tally())?;
    let warnings_from_rounding = rounding_warnings(current, &weights, &request.target);

    let mut planned = plan_weights(service, current, request, change, weights, kind)?;
    planned
        .warnings
        .extend(warnings_from_rounding.into_iter().map(Notice::from));
    Ok(planned)
}

/// Plans a shift whose target has been resolved to weights.
pub(super) fn plan_weights(
    service: &Service,
    current: &Route,
    request: &ServiceShift,
    change: &Change,
    weights: Weights,
    kind: ChangeKind,
) -> Result<RoutePlan, Rejection> {
    let tallies = service.tally();
    let route = Route {
        policy: request.policy.unwrap_or(current.policy),
        rules: request.rules.as_ref().unwrap_or(&current.rules).clone(),
        ..current.with_weights(weights)
    };
    let kind = match kind {
        ChangeKind::Policy if route.rules != current.rules => ChangeKind::Rules,
        kind => kind,
    };

    let mut warnings = Vec::new();
    for rule in route.rules.except(&current.rules) {
        warnings.extend(check_rule(service, rule, &tallies, change)?);
        warnings.extend(rolled_back_warning(service, &rule.group));
    }

    let is_same = route.is_equivalent(current);
    if !is_same {
        let guard = CapacityGuard::new(service, current, &tallies);
        warnings.extend(guard.check(current, &route, request, change.force)?);
    }

    // Set the route even if it's unchanged, provided that the request specifies weights. Doing so
    // confirms the route, so that reported routes can no longer replace it. A request that only
    // reapplies the same policy, as a recurring job might, doesn't count as confirmation.
    let sets_route = !is_same || request.target != Target::Keep;
    let new = NewRoute {
        route: Arc::new(route),
        kind,
        restored: None,
    };
    Ok(RoutePlan {
        new: sets_route.then_some(new),
        warnings: warnings.into_iter().map(Notice::from).collect(),
        ..RoutePlan::default()
    })
}

/// Builds a not-found error that lists the service's existing groups.
pub(crate) fn unknown_group(service: &Service, group: &GroupName) -> Rejection {
    let known = service.groups().map(|group| group.name.clone());
    Rejection::NotFound(Missing::Group {
        service: service.name().clone(),
        group: group.clone(),
        known: known.take(GROUPS_LISTED_MAX).collect(),
    })
}

/// Checks that every group in `target` is allowed to receive traffic.
pub(crate) fn check_groups(
    service: &Service,
    target: &Target,
    redeploy: bool,
) -> Result<(), Rejection> {
    for name in named_groups(target) {
        check_group(service, name, redeploy)?;

        if !redeploy && service.group_state(name) == Some(GroupState::Withdrawn) {
            let service = service.name().clone();
            let group = name.clone();
            return Err(DeployRejection::Withdrawn { service, group }.into());
        }
    }
    Ok(())
}

/// Returns the groups that `target` explicitly gives weight to.
pub(crate) fn named_groups(target: &Target) -> Vec<&GroupName> {
    match target {
        Target::Weights(weights) => weights.iter().map(|(group, _)| group).collect(),
        Target::SwitchTo(group) | Target::Canary { group, .. } => vec![group],
        Target::Keep => Vec::new(),
    }
}

/// Checks that a group exists and isn't remote, retiring or (unless `redeploy` is set) rolled back.
fn check_group(service: &Service, name: &GroupName, redeploy: bool) -> Result<(), Rejection> {
    let group = service
        .group(name)
        .ok_or_else(|| unknown_group(service, name))?;
    match &group.rolled_back_by {
        _ if name.is_remote() => Err(Rejection::GroupRemote(name.clone())),
        Some(rollback) if !redeploy => Err(Rejection::RolledBack {
            service: service.name().clone(),
            group: name.clone(),
            by: rollback.to_string(),
        }),
        _ if group.retiring => Err(Rejection::GroupRetiring {
            service: service.name().clone(),
            group: name.clone(),
        }),
        _ => Ok(()),
    }
}

/// Validates a new rule's target group. Returns a warning if the rule is allowed even though the
/// group has no ready instances.
fn check_rule(
    service: &Service,
    rule: &Rule,
    tallies: &BTreeMap<GroupName, Tally>,
    change: &Change,
) -> Result<Option<String>, Rejection> {
    let group = &rule.group;
    check_group(service, group, change.redeploy)?;
    if tallies.get(group).is_some_and(|tally| tally.ready > 0) {
        return Ok(None);
    }

    // The group has no ready instances, but a rule with fallback is still safe: matching requests
    // follow the weights instead of failing. Operators also tend to add the fallback precisely when
    // the group is down.
    if !change.force && !rule.fallback {
        return Err(Rejection::RuleWithoutInstance {
            service: service.name().clone(),
            group: group.clone(),
        });
    }
    let warning = format!("group {group} has no ready instances to serve rule `{rule}`");
    Ok(Some(warning))
}

/// Warns if a new rule targets a rolled-back group.
///
/// While the rule exists, callers treat the group as withdrawn, so it can receive fallback traffic.
fn rolled_back_warning(service: &Service, group: &GroupName) -> Option<String> {
    service.group(group)?.rolled_back_by.as_ref()?;
    Some(format!(
        "group {group} was rolled back, but can receive fallback traffic while a rule targets it"
    ))
}

/// Resolves `target` to concrete weights and the kind of change to record.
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
        Target::Canary { group, share } => {
            let no_other_group = || Rejection::NoOtherGroup {
                service: service.name().clone(),
                group: group.clone(),
                requires_ready: current.weights.iter().any(|(name, _)| name != group),
            };
            let share = match share {
                Share::BasisPoints(share) => *share,
                Share::Even => {
                    proportional_canary_share(current, group, tallies).ok_or_else(no_other_group)?
                }
            };
            let Some(weights) = current.weights.with_share(group, share) else {
                return Err(no_other_group());
            };
            Ok((weights, ChangeKind::Canary))
        }
    }
}

/// Returns a share for `group` that is proportional to its ready capacity.
///
/// Returns `None` if no other weighted group has ready capacity.
fn proportional_canary_share(
    current: &Route,
    group: &GroupName,
    tallies: &BTreeMap<GroupName, Tally>,
) -> Option<BasisPoints> {
    let ready = |name: &GroupName| tallies.get(name).map_or(0, |tally| tally.ready_capacity);
    let controls = current.weights.iter().filter(|(name, _)| *name != group);
    let control_capacity: u64 = controls.map(|(name, _)| ready(name)).sum();
    if control_capacity == 0 {
        return None;
    }
    Some(capped_proportional_share(ready(group), control_capacity))
}

/// Warns about groups whose share rounds down to 0 when making room for a canary.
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
            let old_share = percent(weight);
            format!("group {name} drops from {old_share}% to 0% due to rounding")
        })
        .collect()
}
