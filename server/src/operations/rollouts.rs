//! Starts, pauses, resumes, promotes and aborts rollouts.

use tonic::Status;
use tracing::debug;
use trimtab_proto::v1::{
    self, StartRolloutRequest, StartRolloutResponse, UpdateRolloutRequest, UpdateRolloutResponse,
};
use trimtab_registry::command::Command;
use trimtab_registry::outcome::{Outcome, RouteUpdate};
use trimtab_rollout::Forecast;

use crate::advice;
use crate::convert;
use crate::errors::{from_invalid, unexpected_outcome};
use crate::operations::Operations;
use crate::operations::changes::{is_dry_run, revision_and_changes};
use crate::operations::error_rate_guard;
use crate::operations::principal::Principal;
use crate::wall_clock;

/// The outcome of a rollout command, converted for the response.
struct RolloutOutcome {
    rollout: v1::Rollout,
    /// Whether the request joined a rollout that was already running.
    joined: bool,
    routed: RouteUpdate,
}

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

        trimtab_rollout::check_queries(&command.plan, &self.queries).map_err(from_invalid)?;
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
        let query_warnings = self.test_queries(&client, &command).await?;

        let requested = command.plan.clone();
        let outcome = self
            .execute_as(&client, Command::StartRollout(command), dry_run)
            .await?;
        let Outcome::Rollout {
            rollout: started, ..
        } = &outcome
        else {
            return Err(unexpected_outcome(&outcome));
        };

        let signals = trimtab_rollout::signal_rules(&started.plan);
        let needs_own_bake =
            started.is_bake() && started.is_live() && !started.plan.covers(&requested);
        let forecast = Forecast::new(
            &self.cluster.raft.registry(),
            started,
            &self.monitor.request_history(),
            wall_clock::now(),
        );
        let warnings = query_warnings.into_iter().chain(forecast.warnings);

        let RolloutOutcome {
            mut rollout,
            joined,
            routed: outcome,
        } = self.describe_outcome(outcome).await?;
        self.monitor
            .warn_about_unreported_traffic(&mut rollout)
            .await;
        Ok(StartRolloutResponse {
            rollout: Some(rollout),
            joined,
            signals,
            changes: revision_and_changes(&outcome).1,
            warnings: advice::warnings(&outcome.warnings, warnings),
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

        let before = self.cluster.raft.registry();
        let outcome = self
            .execute_as(&client, Command::UpdateRollout(command), dry_run)
            .await?;

        let RolloutOutcome {
            rollout,
            routed: outcome,
            ..
        } = self.describe_outcome(outcome).await?;
        let warnings = error_rate_guard::worse_control_warnings(&before, &outcome.changes);
        Ok(UpdateRolloutResponse {
            rollout: Some(rollout),
            changes: revision_and_changes(&outcome).1,
            warnings: advice::warnings(&outcome.warnings, warnings),
            dry_run,
        })
    }

    async fn describe_outcome(&self, outcome: Outcome) -> Result<RolloutOutcome, Status> {
        let Outcome::Rollout {
            rollout,
            joined,
            routed,
        } = outcome
        else {
            return Err(unexpected_outcome(&outcome));
        };

        let registry = self.cluster.raft.registry();
        let description = self
            .monitor
            .describe_rollouts(&registry, &[&rollout], None)
            .await;
        let mut description = description.into_iter().next().unwrap_or_default();

        // A dry run (revision 0) doesn't update the registry, so take the new weights from the
        // outcome.
        for change in routed
            .changes
            .iter()
            .filter(|change| change.revision.0 == 0)
        {
            let mut targets = rollout.canaries.iter().zip(&mut description.targets);
            if let Some((canary, target)) =
                targets.find(|(canary, _)| canary.service == change.service)
            {
                target.basis_points = change.after.weights.get(&canary.group);
            }
        }

        Ok(RolloutOutcome {
            rollout: description,
            joined,
            routed,
        })
    }
}
