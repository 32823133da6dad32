//! Starts, pauses, resumes, promotes and aborts rollouts.

use std::sync::Arc;

use tonic::Status;
use tracing::debug;
use trimtab_proto::v1::{
    self, StartRolloutRequest, StartRolloutResponse, UpdateRolloutRequest, UpdateRolloutResponse,
};
use trimtab_registry::command::Command;
use trimtab_registry::outcome::{Outcome, RouteUpdate};
use trimtab_registry::revision::Revision;
use trimtab_registry::rollout::{Action, Rollout};
use trimtab_rollout::Forecast;

use crate::advice;
use crate::convert;
use crate::errors::{from_invalid, unexpected_outcome};
use crate::operations::Operations;
use crate::operations::changes::{is_dry_run, route_changes};
use crate::operations::error_rate_guard;
use crate::operations::principal::Principal;
use crate::wall_clock;

/// The revision of a change that was planned but not applied.
const DRY_RUN_REVISION: Revision = Revision(0);

impl Operations {
    /// Starts a rollout, or joins a running rollout that has the same canaries.
    pub(crate) async fn start_rollout(
        &self,
        client: Principal,
        request: StartRolloutRequest,
    ) -> Result<StartRolloutResponse, Status> {
        let dry_run = is_dry_run(request.options.as_ref());
        let command = convert::parse_start_rollout(request, client.identity(), wall_clock::now())
            .map_err(from_invalid)?;
        for canary in &command.canaries {
            debug!(service = %canary.service, group = %canary.group, dry_run, "rollout requested");
        }

        let queries = self.query_file.read().await;
        trimtab_rollout::check_queries(&command.plan, &queries).map_err(from_invalid)?;
        let import_warning = command
            .canaries
            .iter()
            .find_map(|canary| self.instances.imported.lock().warning(&canary.service));
        if let Some(reason) = import_warning {
            debug!(%reason, "rollout rejected");
            return Err(Status::failed_precondition(format!(
                "{reason}. A rollout cannot analyze those instances, so migrate or stop them first"
            )));
        }
        let query_warnings = self.test_queries(&client, &command, &queries).await?;

        let requested_plan = command.plan.clone();
        let outcome = self
            .execute_as(&client, Command::StartRollout(command), dry_run)
            .await?;
        let Outcome::Rollout {
            rollout,
            joined,
            routed: route_update,
        } = outcome
        else {
            return Err(unexpected_outcome(&outcome));
        };

        let needs_own_bake =
            rollout.is_bake() && rollout.is_live() && !rollout.plan.covers(&requested_plan);
        let forecast = Forecast::new(
            &self.cluster.raft.registry(),
            &rollout,
            &self.monitor.request_history(),
            wall_clock::now(),
        );
        let warnings = query_warnings.into_iter().chain(forecast.warnings);

        let mut description = self.describe_after_update(&rollout, &route_update).await;
        self.monitor
            .warn_about_unreported_traffic(&mut description)
            .await;
        Ok(StartRolloutResponse {
            rollout: Some(description),
            joined,
            changes: route_changes(&route_update),
            warnings: advice::warnings(&route_update.warnings, warnings),
            forecast: forecast.summary,
            needs_own_bake,
            dry_run,
        })
    }

    /// Pauses, resumes, promotes or aborts a rollout.
    pub(crate) async fn update_rollout(
        &self,
        client: Principal,
        request: UpdateRolloutRequest,
    ) -> Result<UpdateRolloutResponse, Status> {
        let dry_run = is_dry_run(request.options.as_ref());
        let command = convert::parse_update_rollout(request, client.identity(), wall_clock::now())
            .map_err(from_invalid)?;
        debug!(service = %command.service, action = ?command.action, dry_run, "rollout update requested");

        let is_guarded = command.action == Action::Abort && !command.change.force;
        let command = Command::UpdateRollout(command);
        if is_guarded {
            self.check_overload(&client, &command).await?;
        }

        let registry_before = self.cluster.raft.registry();
        let outcome = self.execute_as(&client, command, dry_run).await?;

        let Outcome::Rollout {
            rollout,
            routed: route_update,
            ..
        } = outcome
        else {
            return Err(unexpected_outcome(&outcome));
        };

        let description = self.describe_after_update(&rollout, &route_update).await;
        let warnings =
            error_rate_guard::worse_control_warnings(&registry_before, &route_update.changes);
        Ok(UpdateRolloutResponse {
            rollout: Some(description),
            changes: route_changes(&route_update),
            warnings: advice::warnings(&route_update.warnings, warnings),
            dry_run,
        })
    }

    /// Describes `rollout` with the weights it has after `route_update`.
    async fn describe_after_update(
        &self,
        rollout: &Arc<Rollout>,
        route_update: &RouteUpdate,
    ) -> v1::Rollout {
        let registry = self.cluster.raft.registry();
        let descriptions = self
            .monitor
            .describe_rollouts(&registry, &[rollout], &self.monitor.cached_alarms())
            .await;
        let mut description = descriptions.into_iter().next().unwrap_or_default();

        // A dry run doesn't update the registry, so take the new weights from its changes.
        let dry_run_changes = route_update
            .changes
            .iter()
            .filter(|change| change.revision == DRY_RUN_REVISION);
        for change in dry_run_changes {
            let mut targets = rollout.canaries.iter().zip(&mut description.targets);
            if let Some((canary, target)) =
                targets.find(|(canary, _)| canary.service == change.service)
            {
                target.basis_points = change.after.weights.get(&canary.group);
            }

            // These parts would describe the weights from before the change.
            if let Some(status) = &mut description.status {
                status.traffic.clear();
                status.traffic_summary.clear();
                status.next_move = None;
                status.actions.clear();
            }
        }
        description
    }
}
