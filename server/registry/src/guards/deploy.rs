//! Keeps deploy scripts from skipping past an unfinished bake or redeploying an old release.
//!
//! A release's *deploy* begins when its weight rises from 0. Earlier bakes and rollouts are
//! ignored, since they may have tested a different build with the same name.

use std::sync::Arc;

use crate::model::command::Change;
use crate::model::name::GroupName;
use crate::model::rejection::DeployRejection;
use crate::model::rollout::{Rollout, State};
use crate::model::service::{NewRoute, Service};
use crate::model::state::Registry;

impl Registry {
    /// Returns the latest bake or rollout in a release's current deploy.
    pub(crate) fn latest_analysis(
        &self,
        service: &Service,
        name: &GroupName,
    ) -> Option<&Arc<Rollout>> {
        // A deploy starts with `raise`, the change that gave the group weight. Groups in an initial
        // or recovered route have no such change, so use their creation revision.
        let group = service.group(name)?;
        let started = group
            .raise
            .as_ref()
            .map_or(group.created, |raise| raise.revision);

        self.rollouts.for_service(service.name()).find(|rollout| {
            let canary = rollout.canary(service.name());
            canary.is_some_and(|canary| canary.group == *name)
                && rollout.id.max(rollout.route_revision) >= started
        })
    }

    /// Returns a release's latest bake if it's still running or ended without passing.
    pub fn unpassed_bake(&self, service: &Service, group: &GroupName) -> Option<&Arc<Rollout>> {
        self.latest_analysis(service, group).filter(|latest| {
            latest.is_bake()
                && !matches!(
                    latest.state,
                    State::Passed | State::NotAnalyzed | State::Completed
                )
        })
    }

    /// Rejects a route that increases a release's traffic if the release's latest bake hasn't
    /// passed, or if an operator has canceled the deploy.
    pub(crate) fn check_bake_passed(
        &self,
        service: &Service,
        new: &NewRoute,
        change: &Change,
    ) -> Result<(), DeployRejection> {
        if change.force {
            return Ok(());
        }

        for (group, weight) in new.route.weights.iter() {
            let before = service.weight(group);
            let starts_over = before == 0 && change.retry;
            // Moving traffic away from a newer release must always be possible.
            let is_return = service.newer_active_release(group).is_some();
            if weight <= before || starts_over || is_return {
                continue;
            }

            let was_undone = service.group(group).is_some_and(|group| group.was_undone);
            let latest = self.latest_analysis(service, group);
            if was_undone && latest.is_some_and(|latest| latest.is_bake()) {
                return Err(DeployRejection::Withdrawn {
                    service: service.name().clone(),
                    group: group.clone(),
                });
            }
            if let Some(bake) = self.unpassed_bake(service, group) {
                return Err(DeployRejection::BakeNotPassed {
                    service: service.name().clone(),
                    group: group.clone(),
                    state: bake.state.to_string(),
                });
            }
        }
        Ok(())
    }
}

impl Service {
    /// Rejects deploying a release that was already replaced, which usually indicates a stale job.
    pub(crate) fn check_not_replaced(
        &self,
        name: &GroupName,
        change: &Change,
    ) -> Result<(), DeployRejection> {
        match self.group(name) {
            Some(group) if !change.retry && self.runs_replaced_release(group) => {
                Err(DeployRejection::AlreadyReplaced {
                    service: self.name().clone(),
                    group: name.clone(),
                })
            }
            _ => Ok(()),
        }
    }
}
