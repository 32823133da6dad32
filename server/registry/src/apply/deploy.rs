//! Decides whether a requested shift starts a deploy, and what that does to the last one.

use std::sync::Arc;

use crate::apply::shift::{self, RoutePlan};
use crate::guards::capacity::CapacityGuard;
use crate::model::command::{Change, ServiceShift, Target};
use crate::model::group::GroupState;
use crate::model::name::GroupName;
use crate::model::notice::{NextStep, Notice, Verb};
use crate::model::rejection::{DeployRejection, Rejection, percent};
use crate::model::route::{Route, WHOLE};
use crate::model::service::Service;
use crate::model::state::Registry;

impl Registry {
    /// Plans a shift that an operator requested. Shifts made by a rollout skip these checks.
    pub(super) fn plan_requested_shift(
        &self,
        service: &Service,
        current: &Route,
        request: &ServiceShift,
        change: &Change,
    ) -> Result<RoutePlan, Rejection> {
        let target = &request.target;

        // After a restore, the record is older than the route that instances report, so it has no
        // say in whether to adopt that route.
        if service
            .reported_route()
            .is_some_and(|route| *target == Target::Weights(route.weights))
        {
            let change = Change {
                redeploy: true,
                ..change.clone()
            };
            let planned = shift::plan(service, current, request, &change)?;
            return Ok(RoutePlan {
                adopted: service.known_route.clone(),
                ..planned
            });
        }

        shift::check_groups(service, target, change.redeploy)?;
        if let Target::Canary { group, .. } = target {
            service.check_can_be_canary(group, change)?;
        }

        let deployed = new_releases(service, target, change);
        let live_canary = self.live_canary(service.name());
        if deployed.is_empty() || live_canary.is_some_and(|live| deployed.contains(&live.group)) {
            self.check_shift_in_rollout(request)?;
        } else if !change.force {
            self.check_can_take_over(service, current, target)?;
        }

        let mut planned = match replaced_canary(service, target) {
            Some(replaced) if !deployed.is_empty() => {
                plan_replacement(service, current, request, change, replaced)?
            }
            _ => self.plan_without_lowering_canary(service, current, request, change)?,
        };
        if let (Some(new), false) = (&planned.new, change.force) {
            service.check_verdict(&new.route.weights)?;
        }

        for name in shift::named_groups(target) {
            if service.group_state(name) == Some(GroupState::Standby) && !change.redeploy {
                planned.warnings.push(return_warning(name));
            }
        }
        Ok(RoutePlan {
            deployed,
            ..planned
        })
    }

    /// Rejects a new deploy to `target` if the last one must finish first.
    pub(super) fn check_can_take_over(
        &self,
        service: &Service,
        current: &Route,
        target: &Target,
    ) -> Result<(), DeployRejection> {
        // If every weighted release is down, there's nothing left to protect.
        let tallies = service.tally();
        let is_up = |name| {
            tallies
                .get(name)
                .is_some_and(|tally| tally.ready + tally.suspect > 0)
        };
        let is_switch = match target {
            Target::Weights(weights) => weights.only().is_some(),
            target => matches!(target, Target::SwitchTo(_)),
        };
        if is_switch && !current.weights.iter().any(|(name, _)| is_up(name)) {
            return Ok(());
        }

        let guard = CapacityGuard::new(service, current, &tallies);
        let previous = service.rollback_weights();
        let shortage = previous
            .as_ref()
            .and_then(|weights| guard.severe_shortage(weights));
        let unfinished = |release: &GroupName, reason, next: NextStep| {
            let mut choices = vec![next.service(service.name())];
            if shortage.is_none() {
                let rollback = NextStep::new("To abandon it", Verb::Rollback);
                choices.push(rollback.service(service.name()).target(release));
            }
            DeployRejection::Unfinished {
                service: service.name().clone(),
                release: release.clone(),
                reason,
                is_switch,
                choices,
            }
        };
        let status = NextStep::new("To check on it", Verb::Status);
        let replaced = replaced_canary(service, target);

        if let Some(live) = self.rollouts.live(service.name())
            && let Some(canary) = live.canary(service.name())
        {
            let keeps_traffic = replaced.is_none() && service.weight(&canary.group) > 0;
            if keeps_traffic || live.canaries.len() > 1 {
                let reason = format!("its {} is {}", live.noun(), live.describe_state());
                return Err(unfinished(&canary.group, reason, status));
            }
        }

        // Ending the analysis manually doesn't make a release fit to be the next control.
        if let Some(deploy) = service.deploy().filter(|deploy| deploy.awaits_verdict())
            && replaced.is_none()
            && previous.is_some()
            && shift::named_groups(target) != [&deploy.release]
        {
            let reason = "it hasn't passed a bake".to_owned();
            let bake = NextStep::new("To get a verdict", Verb::Bake).target(&deploy.release);
            return Err(unfinished(&deploy.release, reason, bake));
        }

        // A switch sends nothing to the rollback target, so its capacity doesn't matter.
        if let (Some(replaced), Some(shortage), false) = (replaced, &shortage, is_switch) {
            let reason = format!(
                "{shortage}. Finish that deploy, or scale {} back up and then roll it back",
                shortage.group
            );
            return Err(unfinished(replaced, reason, status));
        }
        Ok(())
    }

    /// Plans a shift, except that a repeated canary request leaves the weights alone. This makes a
    /// deploy script safe to re-run.
    fn plan_without_lowering_canary(
        &self,
        service: &Service,
        current: &Route,
        request: &ServiceShift,
        change: &Change,
    ) -> Result<RoutePlan, Rejection> {
        let Some(notice) = self.reason_to_keep_weights(service, current, &request.target) else {
            return shift::plan(service, current, request, change);
        };

        let keep = ServiceShift {
            target: Target::Keep,
            ..request.clone()
        };
        let mut planned = shift::plan(service, current, &keep, change)?;
        planned.warnings.push(notice);
        Ok(planned)
    }

    fn reason_to_keep_weights(
        &self,
        service: &Service,
        current: &Route,
        target: &Target,
    ) -> Option<Notice> {
        let Target::Canary { group, .. } = target else {
            return None;
        };

        let weight = current.weights.get(group);
        let share = percent(weight);
        if self
            .live_canary(service.name())
            .is_some_and(|live| live.group == *group)
        {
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
}

/// Returns the canary that a new deploy to `target` rolls back.
pub(super) fn replaced_canary<'a>(service: &'a Service, target: &Target) -> Option<&'a GroupName> {
    let deploy = service.active_deploy()?;
    let is_kept = shift::named_groups(target).contains(&&deploy.release);
    (deploy.is_replaceable && !is_kept).then_some(&deploy.release)
}

pub(super) fn replacement_warning(replaced: &GroupName) -> Notice {
    format!("this rolls back the previous canary, {replaced}").into()
}

fn return_warning(standby: &GroupName) -> Notice {
    format!(
        "this is a return to {standby}, not a deploy, so a rollback won't undo it. A new build \
         under a standby name needs the `redeploy` option"
    )
    .into()
}

/// Returns the releases that `target` deploys. Returning to a standby release isn't a deploy.
fn new_releases(service: &Service, target: &Target, change: &Change) -> Vec<GroupName> {
    let is_new = |name: &&GroupName| match service.group_state(name) {
        Some(GroupState::Active) => false,
        Some(GroupState::Standby) => change.redeploy,
        _ => true,
    };
    shift::named_groups(target)
        .into_iter()
        .filter(is_new)
        .cloned()
        .collect()
}

/// Plans one route change that rolls back the `replaced` canary and starts the requested deploy.
fn plan_replacement(
    service: &Service,
    current: &Route,
    request: &ServiceShift,
    change: &Change,
    replaced: &GroupName,
) -> Result<RoutePlan, Rejection> {
    let previous = service
        .rollback_weights()
        .unwrap_or_else(|| current.weights.clone());
    let restored = current.with_weights(previous);
    let (weights, kind) = shift::resolve(service, &restored, &request.target, &service.tally())?;
    let mut planned = shift::plan_weights(service, current, request, change, weights, kind)?;

    if let Some(new) = &mut planned.new {
        new.route = Arc::new(new.route.filter_rules(|name| name != replaced));
    }
    planned.warnings.push(replacement_warning(replaced));
    planned.rolled_back = Some(replaced.clone());
    Ok(planned)
}
