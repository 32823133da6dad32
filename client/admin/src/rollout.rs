//! Starts, controls and inspects rollouts.
//!
//! A rollout shifts traffic to new groups in steps, and rolls them back if they fail canary
//! analysis.

use trimtab_client::Error;
use trimtab_client::registry::Retry;
use trimtab_proto::v1 as wire;
use trimtab_proto::v1::get_rollout_request::Key;

use crate::AdminClient;
use crate::change::ChangeOptions;
use crate::stubs::rollouts;

/// A request to pause, resume, promote or abort a service's latest rollout.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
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
#[non_exhaustive]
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
    /// The registry runs the rollout, so it continues if this process exits. `options` replaces
    /// `request.options`.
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
        request: &wire::StartRolloutRequest,
        options: &ChangeOptions,
    ) -> Result<wire::StartRolloutResponse, Error> {
        self.change("StartRollout", options, |channel, options| {
            let request = wire::StartRolloutRequest {
                options: Some(options),
                ..request.clone()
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
