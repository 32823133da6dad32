//! Sends an action to the registry or to the apiserver.

use kube::ResourceExt;
use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};
use trimtab_admin::change::{ChangeOptions, ServiceShift, ShiftTarget, Teardown};
use trimtab_admin::rollout::{Start, Steering};
use trimtab_client::Error;
use trimtab_proto::v1::{GroupRef, RolloutAction};

use crate::apiserver::describe;
use crate::argo::Controller;
use crate::argo::action::Action;
use crate::argo::object::ArgoRollout;
use crate::argo::releases::Releases;
use crate::argo::service_state::ServiceState;

impl Controller {
    /// Returns `false` if the Rollout or the service has changed since it was read. Nothing is done
    /// then.
    pub(super) async fn act(
        &self,
        argo: &ArgoRollout,
        releases: &Releases,
        state: &ServiceState,
        action: &Action,
    ) -> Result<bool, String> {
        // A watch that has failed keeps its last objects.
        let current = self
            .api(&releases.origin.namespace)
            .get_opt(&argo.name_any())
            .await
            .map_err(|error| describe(&error))?;
        if current.and_then(|current| current.resource_version()) != argo.resource_version() {
            return Ok(false);
        }
        tracing::debug!(service = %releases.service, "trying to {action}");

        let service = releases.service.clone();
        let stable = releases.stable.group.clone();
        let expected_route_revision = Some(state.status.route_revision);
        let options = |reason: &str, force| ChangeOptions {
            actor: "Argo Rollouts".to_owned(),
            reason: reason.to_owned(),
            force,
            retry: true,
            ..ChangeOptions::default()
        };
        let steer = |id: u64, action, reason| {
            let steering = Steering {
                expected_id: Some(id),
                ..Steering::new(&releases.service, action)
            };
            let options = options(reason, true);
            async move {
                self.admin
                    .steer_rollout(&steering, &options)
                    .await
                    .map(drop)
            }
        };

        let result = match action {
            Action::Start(plan) => {
                let canaries = vec![GroupRef {
                    service,
                    group: releases.new.group.clone(),
                }];
                let start = Start {
                    canaries,
                    plan: (**plan).clone(),
                    replace: false,
                };

                let mut options = options(releases.pause.as_deref().unwrap_or_default(), false);
                // Two processes can both be active for a moment. With one id they start one
                // rollout.
                let hash = trimtab_proto::checksum(options.reason.as_bytes());
                options.request_id = Some(format!("argo-{hash:x}"));
                self.admin.start_rollout(&start, &options).await.map(drop)
            }
            Action::Promote(id) => steer(*id, RolloutAction::PromoteAll, "promoted in Argo").await,
            Action::Pause(id) => steer(*id, RolloutAction::Pause, "spec.paused is set").await,
            Action::RollBack(id) => {
                steer(*id, RolloutAction::Abort, "Argo has aborted or replaced it").await
            }
            Action::SwitchToStable => {
                let shift = ServiceShift {
                    expected_route_revision,
                    ..ServiceShift::new(service, ShiftTarget::SwitchTo(stable))
                };
                self.admin
                    .shift(&[shift], &options("the stable release of Argo", true))
                    .await
                    .map(drop)
            }
            Action::TearDownStable => {
                let teardown = Teardown {
                    service,
                    group: stable,
                    quiet: None,
                    end_streams_after: None,
                    ignore_alarms: false,
                    expected_route_revision,
                };
                self.admin
                    .teardown(&teardown, &options("the new release has all calls", false))
                    .await
                    .map(drop)
            }
            // Argo's command line has no such patch, so the acceptance suite tests it with Argo.
            Action::MakeStable(hash) => return self.patch(argo, json!({ "stableRS": hash })).await,
            Action::ResumeArgo => {
                return self.patch(argo, json!({ "pauseConditions": null })).await;
            }
            Action::AbortArgo => return self.patch(argo, json!({ "abort": true })).await,
        };

        match result {
            Ok(()) => Ok(true),
            Err(Error::Conflict(_)) => Ok(false),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Changes the status of the Rollout, as Argo's own command line does.
    async fn patch(&self, argo: &ArgoRollout, status: Value) -> Result<bool, String> {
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
            Ok(_) => Ok(true),
            Err(kube::Error::Api(status)) if status.is_conflict() => Ok(false),
            Err(error) => Err(describe(&error)),
        }
    }
}
