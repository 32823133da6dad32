//! Plans the route change for `trimtab canary`, the command that starts a scripted deploy.
//!
//! Deploy scripts can be re-run, abandoned or run concurrently. To make that safe, the command
//! never lowers a group's share, starts a second canary, or brings back a release that was
//! replaced.

use std::sync::Arc;

use crate::apply::shift::{self, RoutePlan};
use crate::model::command::{Change, ServiceShift, Target};
use crate::model::group::Group;
use crate::model::history::ChangeKind;
use crate::model::name::GroupName;
use crate::model::notice::{NextStep, Notice, Verb};
use crate::model::rejection::{DeployRejection, Rejection, percent};
use crate::model::route::{Route, WHOLE};
use crate::model::service::Service;
use crate::model::state::Registry;

impl Registry {
    /// Plans a shift that an operator requested, applying this module's checks if it's a canary
    /// request. Shifts made by a rollout skip those checks.
    pub(super) fn plan_requested_shift(
        &self,
        service: &Service,
        current: &Route,
        request: &ServiceShift,
        change: &Change,
    ) -> Result<RoutePlan, Rejection> {
        let Target::Canary { group, replace, .. } = &request.target else {
            return shift::plan(service, current, request, change);
        };

        if let Some(notice) = self.reason_to_keep_weights(service, current, group, &request.target)
        {
            let keep = ServiceShift {
                target: Target::Keep,
                ..request.clone()
            };
            let mut planned = shift::plan(service, current, &keep, change)?;
            planned.warnings.push(notice);
            return Ok(planned);
        }

        shift::check_groups(service, &request.target, change.retry)?;
        service.check_not_replaced(group, change)?;

        let other_canaries = self.other_canaries(service, current, group);
        let Some(other_canary) = other_canaries.first() else {
            return shift::plan(service, current, request, change);
        };
        if !replace {
            let rejection = DeployRejection::OtherCanary {
                service: service.name().clone(),
                canary: other_canary.clone(),
            };
            return Err(rejection.into());
        }

        // Replacing the previous canary normally rolls it back. If it has already reached 100%,
        // keep it as the control instead, because the release before it may no longer be able to
        // take the traffic.
        let bake = self.rollouts.live(service.name());
        if bake.is_some_and(|bake| bake.has_shipped) {
            return shift::plan(service, current, request, change);
        }
        plan_replacement(service, current, request, change, other_canaries)
    }

    /// Returns an explanation if the canary request should leave the weights unchanged.
    fn reason_to_keep_weights(
        &self,
        service: &Service,
        current: &Route,
        group: &GroupName,
        target: &Target,
    ) -> Option<Notice> {
        let weight = current.weights.get(group);
        let share = percent(weight);
        if self.is_under_analysis(service, group) {
            let text = format!("nothing to change: {group} is already being baked, at {share}%");
            return Some(text.into());
        }

        let requested = shift::resolve(service, current, target, &service.tally())
            .map_or(WHOLE, |(weights, _)| weights.get(group));
        if weight < requested {
            return None;
        }

        let text = format!("nothing to change: {group} already receives {share}% of traffic");
        if weight == requested {
            return Some(text.into());
        }
        let lower = NextStep::new("To lower its share", Verb::Shift).service(service.name());
        Some(Notice::new(text, lower))
    }

    /// Returns the groups other than `group` that have an unfinished deploy.
    ///
    /// A traffic split created with `shift` is considered deliberate, so it only counts as an
    /// unfinished deploy during a bake.
    fn other_canaries(
        &self,
        service: &Service,
        current: &Route,
        group: &GroupName,
    ) -> Vec<GroupName> {
        let is_unfinished = |other: &&Group| {
            let started_as_canary = other
                .raise
                .as_ref()
                .is_some_and(|raise| raise.kind == ChangeKind::Canary);
            let has_control = service
                .predecessors(&other.name)
                .any(|control| current.weights.get(&control.name) > 0);
            (started_as_canary && has_control) || self.is_under_analysis(service, &other.name)
        };

        service
            .groups()
            .filter(|other| other.name != *group && current.weights.get(&other.name) > 0)
            .filter(is_unfinished)
            .map(|other| other.name.clone())
            .collect()
    }

    fn is_under_analysis(&self, service: &Service, group: &GroupName) -> bool {
        self.live_canary(service.name())
            .is_some_and(|canary| canary.group == *group)
    }
}

/// Plans one route change that rolls back the `replaced` canaries and starts the requested one.
fn plan_replacement(
    service: &Service,
    current: &Route,
    request: &ServiceShift,
    change: &Change,
    replaced: Vec<GroupName>,
) -> Result<RoutePlan, Rejection> {
    let should_keep = |name: &GroupName| !replaced.contains(name);
    let Some(remaining) = current.weights.filter_groups(should_keep) else {
        return shift::plan(service, current, request, change);
    };

    let tallies = service.tally();
    let (weights, kind) = shift::resolve(
        service,
        &current.with_weights(remaining),
        &request.target,
        &tallies,
    )?;
    let mut planned = shift::plan_weights(service, current, request, change, weights, kind)?;

    if let Some(new) = &mut planned.new {
        new.route = Arc::new(new.route.filter_rules(should_keep));
    }
    for canary in &replaced {
        let warning = format!("this rolls back the previous canary, {canary}");
        planned.warnings.push(warning.into());
    }
    planned.rolled_back = replaced;
    Ok(planned)
}
