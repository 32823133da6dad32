//! Starts, controls and inspects rollouts.
//!
//! A rollout shifts traffic to new groups in steps, and rolls them back if they fail canary
//! analysis.

use std::time::Duration;

use trimtab_client::Error;
use trimtab_client::registry::Retry;
use trimtab_proto::v1 as wire;
use trimtab_proto::v1::get_rollout_request::Key;

use crate::AdminClient;
use crate::change::ChangeOptions;
use crate::convert::duration_to_wire;
use crate::stubs::rollouts;

/// A request to start a rollout.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Start {
    /// The canary group for each of 1 to 64 services.
    pub canaries: Vec<wire::GroupRef>,
    /// The steps and options.
    pub plan: Plan,
    /// Start again with this plan, instead of joining these canaries' live rollout or bake.
    pub restart: bool,
}

/// A rollout's steps and options. Empty and `None` fields use the registry's defaults.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Plan {
    /// The canary's share at each step, as 1 to 20 ascending values up to 10,000.
    ///
    /// At least one step must be 5,000 or less, and the last such step is the bake. Defaults to
    /// `[100, 500, 2500, 5000, 9000]`.
    pub steps_basis_points: Vec<u32>,
    /// Minimum duration of each step before the bake, from 1 second to 24 hours. Steps after the
    /// bake take twice as long. Defaults to 1 minute.
    pub step_time: Option<Duration>,
    /// Minimum bake duration, from 1 second to 24 hours. Defaults to 10 minutes.
    pub bake: Option<Duration>,
    /// Steps to pause after, identified by their share in basis points.
    pub pause_at_basis_points: Vec<u32>,
    /// Pause after every step passes, with cause [`Check`](wire::RolloutCause::Check).
    pub pause_for_checks: bool,
    /// Threshold overrides, which can be parsed from text such as `latency=1.5x` or
    /// `error-rate=+1%`.
    pub thresholds: Vec<wire::SignalThreshold>,
    /// What to do if a step doesn't pass in time. By default, the rollout is held.
    pub if_held: wire::IfHeld,
    /// What to do if callers report too little traffic. By default, the rollout is held.
    pub if_no_data: wire::IfNoData,
    /// Hold the rollout instead of rolling it back.
    pub report_only: bool,
    /// Names of PromQL queries defined in the `trimtab serve --queries` file.
    pub queries: Vec<String>,
    /// Whether the service may receive traffic that bypasses the weights.
    pub allow_bypass: bool,
    /// Signals to ignore, either entirely (`latency`) or for one method
    /// (`success-rate:GET /items`).
    pub ignore: Vec<wire::IgnoreRule>,
    /// Timeout for a deploy job's check, from 1 second to 24 hours. Defaults to 5 minutes.
    pub check_timeout: Option<Duration>,
    /// Tear down the controls this long after the rollout completes, from 1 second to 30 days.
    pub teardown_after: Option<Duration>,
    /// Start at the canary's current share and never go above it.
    ///
    /// Only the signal settings, `bake` and `report_only` apply to a bake.
    pub is_bake: bool,
}

/// A request to pause, resume, promote or abort a service's latest rollout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RolloutUpdate {
    /// Any service in the rollout.
    pub service: String,
    /// What to do.
    pub action: wire::RolloutAction,
    /// Reject the update unless the latest rollout has this ID.
    pub expected_id: Option<u64>,
    /// Reject the update unless this group is the canary. Aborting a finished rollout requires
    /// either this or `expected_id`.
    pub group: Option<String>,
    /// Reject the update unless the rollout is waiting for a check at this step index.
    pub checked_step: Option<u32>,
}

/// Selects a rollout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RolloutKey {
    /// This service's latest rollout or bake.
    Service(String),
    /// The rollout with this ID.
    Id(u64),
}

// === impl AdminClient ===

impl AdminClient {
    /// Starts a rollout, or joins one already in progress for the same canaries.
    ///
    /// The registry runs the rollout, so it continues if this process exits.
    ///
    /// # Errors
    /// In addition to the [common errors](AdminClient#errors):
    ///
    /// - [`Error::Invalid`] if the plan is invalid.
    /// - [`Error::NotFound`] if a service or group doesn't exist.
    /// - [`Error::Rejected`] if a canary already receives all traffic or was rolled back, or a
    ///   service has another rollout in progress.
    pub async fn start_rollout(
        &self,
        start: &Start,
        options: &ChangeOptions,
    ) -> Result<wire::StartRolloutResponse, Error> {
        let plan = start.plan.to_wire()?;
        self.change("StartRollout", options, |channel, options| {
            let request = wire::StartRolloutRequest {
                canaries: start.canaries.clone(),
                plan: Some(plan.clone()),
                restart: start.restart,
                options: Some(options),
            };
            async move { rollouts(channel).start_rollout(request).await }
        })
        .await
    }

    /// Pauses, resumes, promotes or aborts a rollout across all of its services.
    ///
    /// Like a rollback, an abort is retried on conflict until it times out, unless `expected_id` or
    /// `checked_step` is set.
    ///
    /// # Errors
    /// In addition to the [common errors](AdminClient#errors):
    ///
    /// - [`Error::NotFound`] if the service has no rollout.
    /// - [`Error::Conflict`] if a precondition in `update` fails.
    /// - [`Error::Rejected`] if the rollout has already finished.
    pub async fn update_rollout(
        &self,
        update: &RolloutUpdate,
        options: &ChangeOptions,
    ) -> Result<wire::UpdateRolloutResponse, Error> {
        let is_pinned = update.expected_id.is_some() || update.checked_step.is_some();
        let retry_on_conflict = update.action == wire::RolloutAction::Abort && !is_pinned;
        self.change_with_conflict_retry(
            "UpdateRollout",
            options,
            retry_on_conflict,
            |channel, options| {
                let request = wire::UpdateRolloutRequest {
                    service: update.service.clone(),
                    action: update.action.into(),
                    expected_id: update.expected_id.unwrap_or(0),
                    group: update.group.clone().unwrap_or_default(),
                    checked_step: update.checked_step,
                    options: Some(options),
                };
                async move { rollouts(channel).update_rollout(request).await }
            },
        )
        .await
    }

    /// Returns a rollout and its latest analysis.
    ///
    /// The response reflects every previously acknowledged change, unless `possibly_stale` is set.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the rollout doesn't exist. See also the [common
    /// errors](AdminClient#errors).
    pub async fn rollout(&self, key: &RolloutKey) -> Result<wire::GetRolloutResponse, Error> {
        self.read_fresh("GetRollout", |channel| async move {
            rollouts(channel).get_rollout(key.to_wire()).await
        })
        .await
    }

    /// Asks a replica to scrape an instance and report which metrics canary analysis can use.
    ///
    /// # Errors
    /// In addition to the [common errors](AdminClient#errors):
    ///
    /// - [`Error::Rejected`] if the instance has no metrics endpoint or the scrape fails.
    /// - [`Error::NotFound`] if the service or instance doesn't exist.
    /// - [`Error::Invalid`] if a counter is invalid.
    pub async fn inspect_metrics(
        &self,
        request: &wire::InspectMetricsRequest,
    ) -> Result<wire::InspectMetricsResponse, Error> {
        // Use the change timeout even though this is a read: a scrape can take 4 seconds, and each
        // attempt only gets half of the timeout.
        let remaining = self.remaining_change_timeout("InspectMetrics")?;
        let attempt =
            |channel| async move { rollouts(channel).inspect_metrics(request.clone()).await };
        self.cluster
            .call("InspectMetrics", Retry::ReadOnly, remaining, attempt)
            .await
    }

    /// Runs each of a replica's PromQL queries once, against the service's highest-weighted group.
    ///
    /// # Errors
    /// In addition to the [common errors](AdminClient#errors):
    ///
    /// - [`Error::PermissionDenied`] if this client lacks permission to deploy the service.
    /// - [`Error::NotFound`] if the service doesn't exist.
    pub async fn inspect_queries(
        &self,
        service: &str,
    ) -> Result<wire::InspectQueriesResponse, Error> {
        let remaining = self.remaining_change_timeout("InspectQueries")?;
        let attempt = |channel| async move {
            let request = wire::InspectQueriesRequest {
                service: service.to_owned(),
            };
            rollouts(channel).inspect_queries(request).await
        };
        self.cluster
            .call("InspectQueries", Retry::ReadOnly, remaining, attempt)
            .await
    }

    /// Lists rollouts in progress and the last 10 finished ones, newest first, optionally filtered
    /// by service.
    ///
    /// # Errors
    /// See the [common errors](AdminClient#errors).
    pub async fn list_rollouts(
        &self,
        service: Option<&str>,
    ) -> Result<wire::ListRolloutsResponse, Error> {
        self.read_fresh("ListRollouts", |channel| {
            let service = service.unwrap_or_default().to_owned();
            let request = wire::ListRolloutsRequest { service };
            async move { rollouts(channel).list_rollouts(request).await }
        })
        .await
    }
}

// === impl Plan ===

impl Plan {
    fn to_wire(&self) -> Result<wire::RolloutPlan, Error> {
        Ok(wire::RolloutPlan {
            steps_basis_points: self.steps_basis_points.clone(),
            step_time: duration_to_wire("step_time", self.step_time)?,
            bake: duration_to_wire("bake", self.bake)?,
            pause_at_basis_points: self.pause_at_basis_points.clone(),
            pause_for_checks: self.pause_for_checks,
            thresholds: self.thresholds.clone(),
            if_held: self.if_held.into(),
            if_no_data: self.if_no_data.into(),
            report_only: self.report_only,
            queries: self.queries.clone(),
            allow_bypass: self.allow_bypass,
            ignore: self.ignore.clone(),
            check_timeout: duration_to_wire("check_timeout", self.check_timeout)?,
            teardown_after: duration_to_wire("teardown_after", self.teardown_after)?,
            is_bake: self.is_bake,
        })
    }
}

// === impl RolloutUpdate ===

impl RolloutUpdate {
    /// Creates an update with no preconditions.
    pub fn new(service: impl Into<String>, action: wire::RolloutAction) -> Self {
        Self {
            service: service.into(),
            action,
            expected_id: None,
            group: None,
            checked_step: None,
        }
    }
}

// === impl RolloutKey ===

impl RolloutKey {
    fn to_wire(&self) -> wire::GetRolloutRequest {
        let key = match self {
            Self::Service(service) => Key::Service(service.clone()),
            Self::Id(id) => Key::Id(*id),
        };
        wire::GetRolloutRequest { key: Some(key) }
    }
}
