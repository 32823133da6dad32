//! Executes actions against the registry or the API server.

use std::time::Duration;

use kube::ResourceExt;
use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};
use trimtab_admin::change::{ChangeOptions, ServiceShift, ShiftTarget, Teardown, TeardownTarget};
use trimtab_admin::rollout::RolloutUpdate;
use trimtab_client::Error;
use trimtab_proto::v1::{
    DeployDriver, GroupRef, GroupState, RolloutAction, RolloutPlan, StartRolloutRequest,
};

use crate::apiserver::describe;
use crate::argo::Controller;
use crate::argo::action::Action;
use crate::argo::object::ArgoRollout;
use crate::argo::releases::Releases;
use crate::argo::service_state::ServiceState;

/// How long the old release must go without a new request before it's torn down.
const IDLE_FOR: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy)]
pub(super) enum ActionOutcome {
    Applied,
    /// Nothing was done, because the Rollout or service has changed since it was read and the
    /// action may no longer be appropriate.
    Outdated,
}

/// Why an action failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ExecuteError {
    #[error(transparent)]
    Registry(#[from] Error),
    #[error("{}", describe(.0))]
    Apiserver(#[from] kube::Error),
}

impl Controller {
    /// Executes an action, unless the state that it was based on has changed.
    pub(super) async fn execute(
        &self,
        argo: &ArgoRollout,
        releases: &Releases,
        state: &ServiceState,
        action: &Action,
    ) -> Result<ActionOutcome, ExecuteError> {
        if !self.is_up_to_date(argo, releases).await? {
            return Ok(ActionOutcome::Outdated);
        }
        tracing::debug!(service = %releases.service, "trying to {action}");

        let result = match action {
            Action::Start(plan) => self.start_rollout(releases, state, plan).await,
            Action::Promote(id) => {
                self.update_rollout(releases, *id, RolloutAction::PromoteAll, "promoted in Argo")
                    .await
            }
            Action::Pause(id) => {
                let reason = "can't be resumed until the Rollout's spec.paused is false";
                self.update_rollout(releases, *id, RolloutAction::Pause, reason)
                    .await
            }
            Action::RollBack(id) => self.roll_back(releases, state, *id).await,
            Action::SwitchToStable => self.switch_to_stable(releases, state).await,
            Action::TearDownStable => self.tear_down_stable(releases, state).await,
            Action::TearDownAbandoned(group) => {
                self.tear_down_abandoned(releases, state, group).await
            }
            Action::SkipToPause(step) => {
                return self
                    .patch_status(argo, json!({ "currentStepIndex": step }))
                    .await;
            }
            // Argo records its stable release in `stableRS`. Argo's own CLI never patches that
            // field, so the acceptance suite checks that a real Argo controller honors the patch.
            Action::MakeStable(hash) => {
                return self.patch_status(argo, json!({ "stableRS": hash })).await;
            }
            Action::ResumeArgo => {
                return self
                    .patch_status(argo, json!({ "pauseConditions": null }))
                    .await;
            }
            Action::AbortArgo => return self.patch_status(argo, json!({ "abort": true })).await,
        };

        match result {
            Ok(()) => Ok(ActionOutcome::Applied),
            Err(Error::Conflict(_)) => Ok(ActionOutcome::Outdated),
            Err(error) => Err(error.into()),
        }
    }

    /// Checks with the API server that `argo` is still the Rollout's current version. `argo` comes
    /// from the watch cache, which keeps serving stale objects after a watch fails.
    async fn is_up_to_date(
        &self,
        argo: &ArgoRollout,
        releases: &Releases,
    ) -> Result<bool, ExecuteError> {
        let current = self
            .api(&releases.origin.namespace)
            .get_opt(&argo.name_any())
            .await?;
        Ok(current.and_then(|current| current.resource_version()) == argo.resource_version())
    }

    /// Starts a rollout with the new release as its canary.
    async fn start_rollout(
        &self,
        releases: &Releases,
        state: &ServiceState,
        plan: &RolloutPlan,
    ) -> Result<(), Error> {
        let canary = GroupRef {
            service: releases.service.clone(),
            group: releases.new.group.clone(),
        };
        let start = StartRolloutRequest {
            canaries: vec![canary],
            plan: Some(plan.clone()),
            ..StartRolloutRequest::default()
        };

        // Two controllers can briefly be active at once. Deriving the request ID from Argo's pause
        // ensures that they start only one rollout.
        let reason = releases.pause.clone().unwrap_or_else(|| {
            let revision = state.status.route_revision;
            format!(
                "Argo promoted {} at revision {revision}",
                releases.new.group
            )
        });
        let mut options = change_options(&reason);
        let hash = trimtab_proto::checksum(options.reason.as_bytes());
        options.redeploy = true;
        options.request_id = Some(format!("argo-{hash:x}"));

        self.admin.start_rollout(&start, &options).await.map(drop)
    }

    /// Promotes, pauses or aborts rollout `id`.
    async fn update_rollout(
        &self,
        releases: &Releases,
        id: u64,
        action: RolloutAction,
        reason: &str,
    ) -> Result<(), Error> {
        let mut update = RolloutUpdate::new(&releases.service, action);
        update.expected_id = Some(id);
        let mut options = change_options(reason);
        options.force = true;
        self.admin.update_rollout(&update, &options).await.map(drop)
    }

    /// Aborts rollout `id`, or switches to the stable release if the registry rejects that.
    ///
    /// Argo is about to delete the canary's Pods, so there's no time to retry.
    async fn roll_back(
        &self,
        releases: &Releases,
        state: &ServiceState,
        id: u64,
    ) -> Result<(), Error> {
        let reason = "aborted or replaced in Argo";
        let result = self
            .update_rollout(releases, id, RolloutAction::Abort, reason)
            .await;
        match result {
            Err(error @ (Error::Rejected(_) | Error::NotReady(_) | Error::NotFound(_))) => {
                tracing::warn!(service = %releases.service, %error, "rollback rejected; switching");
                self.switch_to_stable(releases, state).await
            }
            result => result,
        }
    }

    /// Switches all traffic to the stable release, unless the route has changed since `state` was
    /// read.
    async fn switch_to_stable(
        &self,
        releases: &Releases,
        state: &ServiceState,
    ) -> Result<(), Error> {
        let target = ShiftTarget::SwitchTo(releases.stable.group.clone());
        let mut shift = ServiceShift::new(releases.service.clone(), target);
        shift.expected_route_revision = Some(state.status.route_revision);

        // Returning to a standby release must not start a deploy, or a rollback would send the
        // traffic to the release that Argo has abandoned.
        let stable = state.group(&releases.stable.group);
        let is_return = stable.is_some_and(|group| group.state() == GroupState::Standby);
        let mut options = change_options("switching to Argo's stable release");
        options.force = true;
        options.redeploy = !is_return;
        self.admin.shift(&[shift], &options).await.map(drop)
    }

    /// Tears down the stable release, unless the route has changed since `state` was read.
    async fn tear_down_stable(
        &self,
        releases: &Releases,
        state: &ServiceState,
    ) -> Result<(), Error> {
        let mut teardown = Teardown::new(
            releases.service.clone(),
            TeardownTarget::Group(releases.stable.group.clone()),
        );
        teardown.idle_for = Some(IDLE_FOR);
        // Any nonzero value leaves open streams to the Pods' grace period.
        teardown.end_streams_after = Some(Duration::from_secs(1));
        teardown.expected_route_revision = Some(state.status.route_revision);
        let options = change_options("the new release receives all traffic");
        self.admin.teardown(&teardown, &options).await.map(drop)
    }

    /// Tears down `group` so that no rollback can return to it, unless the route has changed since
    /// `state` was read.
    async fn tear_down_abandoned(
        &self,
        releases: &Releases,
        state: &ServiceState,
        group: &str,
    ) -> Result<(), Error> {
        let target = TeardownTarget::Group(group.to_owned());
        let mut teardown = Teardown::new(releases.service.clone(), target);
        teardown.expected_route_revision = Some(state.status.route_revision);

        // Argo deletes the Pods whatever the guards say.
        let mut options = change_options("Argo is deleting its Pods");
        options.force = true;
        self.admin.teardown(&teardown, &options).await.map(drop)
    }

    /// Patches the Rollout's status subresource, as Argo's CLI does.
    ///
    /// The patch is conditional on `resourceVersion`.
    async fn patch_status(
        &self,
        argo: &ArgoRollout,
        status: Value,
    ) -> Result<ActionOutcome, ExecuteError> {
        let patch =
            json!({ "metadata": { "resourceVersion": argo.resource_version() }, "status": status });
        let api = self.api(&argo.namespace().unwrap_or_default());
        match api
            .patch_status(
                &argo.name_any(),
                &PatchParams::default(),
                &Patch::Merge(patch),
            )
            .await
        {
            Ok(_) => Ok(ActionOutcome::Applied),
            Err(kube::Error::Api(status)) if status.is_conflict() => Ok(ActionOutcome::Outdated),
            Err(error) => Err(error.into()),
        }
    }
}

/// Returns the options for a change made on Argo's behalf.
fn change_options(reason: &str) -> ChangeOptions {
    let mut options = ChangeOptions::default();
    options.actor = "Argo Rollouts".to_owned();
    options.reason = reason.to_owned();
    options.driver = DeployDriver::Argo;
    options
}
