//! Starts, steers and reads rollouts. A rollout moves calls to new groups in steps, and rolls them
//! back if they fail.

use std::time::Duration;

use trimtab_client::Error;
use trimtab_client::registry::Retry;
use trimtab_proto::v1 as wire;
use trimtab_proto::v1::get_rollout_request::Key;

use crate::AdminClient;
use crate::change::ChangeOptions;
use crate::convert::duration_to_wire;
use crate::stubs::rollouts;

/// The start of a rollout.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Start {
    /// The new group of each service: 1 to 64.
    pub canaries: Vec<wire::GroupRef>,
    /// The steps and options.
    pub plan: Plan,
    /// Roll back the other live rollouts of these services, in the same change.
    pub replace: bool,
}

/// The steps of a rollout and its options. What is empty or `None` has the default of the registry.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Plan {
    /// The share of the canaries in each step: 1 to 20 rising numbers up to 10,000. The last step
    /// of at most 5,000 is the bake, and must exist. Default: 100, 500, 2,500, 5,000, 9,000.
    pub steps_basis_points: Vec<u32>,
    /// The minimum time of each step before the bake, 1 s to 24 h. Each later step takes twice as
    /// long. Default: 1 minute.
    pub step_time: Option<Duration>,
    /// The minimum time of the bake, 1 s to 24 h. Default: 10 minutes.
    pub bake: Option<Duration>,
    /// Pause when one of these steps has passed. Each is given by its share, in basis points.
    pub pause_at_basis_points: Vec<u32>,
    /// Pause when any step has passed, with the cause [`Check`](wire::RolloutCause::Check).
    pub pause_for_checks: bool,
    /// Threshold overrides, which can be parsed from text such as `latency=1.5x` or `error-rate=+1%`.
    pub thresholds: Vec<wire::SignalThreshold>,
    /// What happens if a step has not passed in time. Default: the rollout is held.
    pub if_held: wire::IfHeld,
    /// What happens if too few calls are reported. Default: the rollout is held.
    pub if_no_data: wire::IfNoData,
    /// Hold the rollout where it would be rolled back.
    pub report_only: bool,
    /// Counters of the instances and their bad changes, such as
    /// `must-not-fall=orders_total{result="paid"}`.
    pub counters: Vec<wire::CounterRule>,
    /// The names of PromQL queries in the file of `trimtab serve --queries`.
    pub queries: Vec<String>,
    /// Whether the service may get calls that ignore the weights.
    pub allow_bypass: bool,
    /// The signals that do not count, such as `latency`, or single methods of them, such as
    /// `success-rate:GET /items`.
    pub ignore: Vec<wire::IgnoreRule>,
    /// The time limit of a deploy job's check, 1 s to 24 h. Default: 5 minutes.
    pub check_timeout: Option<Duration>,
    /// Tear down the controls this long after the rollout is done, 1 s to 30 days.
    pub teardown_after: Option<Duration>,
    /// Start at the canary's current share and never go above it. See [`Plan::into_bake`].
    pub is_bake: bool,
}

/// A pause, resume, promotion or abort of the newest rollout of a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RolloutUpdate {
    /// Any service of the rollout.
    pub service: String,
    /// What to do.
    pub action: wire::RolloutAction,
    /// Refuse the change unless the newest rollout has this id.
    pub expected_id: Option<u64>,
    /// Refuse the change unless this group is the canary. The abort of a rollout that has ended
    /// needs it, or `expected_id`.
    pub group: Option<String>,
    /// Refuse the change unless the rollout waits for the check of the step with this index.
    pub checked_step: Option<u32>,
    /// The output of the check. The rollout keeps its last 2 KiB.
    pub check_output: Option<String>,
}

/// Selects a rollout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RolloutKey {
    /// The newest rollout or bake of this service.
    Service(String),
    /// The rollout with this id.
    Id(u64),
}

// === impl AdminClient ===

impl AdminClient {
    /// Starts a rollout, or joins the live rollout of the same canaries. It continues without this
    /// process.
    ///
    /// # Errors
    /// [`Error::Invalid`]: the plan is not valid. [`Error::NotFound`]: a service or a group does
    /// not exist. [`Error::Rejected`]: a canary has all calls or was rolled back, or a service has
    /// another live rollout. [`AdminClient`] lists the other errors.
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
                replace: start.replace,
                options: Some(options),
            };
            async move { rollouts(channel).start_rollout(request).await }
        })
        .await
    }

    /// Pauses, resumes, promotes or aborts a rollout, for all of its services.
    ///
    /// If another request comes first, an abort without `expected_id` and `checked_step` is sent
    /// again until the deadline, as a rollback is.
    ///
    /// # Errors
    /// [`Error::NotFound`]: the service has no rollout. [`Error::Conflict`]: the rollout does not
    /// meet a condition of `update`. [`Error::Rejected`]: it has ended. [`AdminClient`] lists the
    /// other errors.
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
                    check_output: update.check_output.clone(),
                    options: Some(options),
                };
                async move { rollouts(channel).update_rollout(request).await }
            },
        )
        .await
    }

    /// A rollout, with its newest analysis. Unless `possibly_stale` is set, it has every change
    /// that was acknowledged before.
    ///
    /// # Errors
    /// [`Error::NotFound`]: there is no such rollout. [`AdminClient`] lists the other errors.
    pub async fn rollout(&self, key: &RolloutKey) -> Result<wire::GetRolloutResponse, Error> {
        self.read_fresh("GetRollout", |channel| async move {
            rollouts(channel).get_rollout(key.to_wire()).await
        })
        .await
    }

    /// Lets a replica scrape one instance, and returns what a rollout could judge by that.
    ///
    /// # Errors
    /// [`Error::Rejected`]: the instance names no endpoint, or the endpoint cannot be read.
    /// [`Error::NotFound`]: the service or the instance does not exist. [`Error::Invalid`]: a
    /// counter is not valid. [`AdminClient`] lists the other errors.
    pub async fn inspect_metrics(
        &self,
        request: &wire::InspectMetricsRequest,
    ) -> Result<wire::InspectMetricsResponse, Error> {
        // This read gets the deadline of a change, because one attempt has only half of the time,
        // and a scrape can take 4 seconds.
        let remaining = self.remaining_change_timeout("InspectMetrics")?;
        let attempt =
            |channel| async move { rollouts(channel).inspect_metrics(request.clone()).await };
        self.cluster
            .call("InspectMetrics", Retry::ReadOnly, remaining, attempt)
            .await
    }

    /// Runs each PromQL query of a replica once, for the group of the service with most weight.
    ///
    /// # Errors
    /// [`Error::PermissionDenied`]: this client may not deploy the service. [`Error::NotFound`]:
    /// the service does not exist. [`AdminClient`] lists the other errors.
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

    /// The live rollouts and the last 10 ended ones, newest first: of one service, or of all.
    ///
    /// # Errors
    /// [`AdminClient`] lists the errors.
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
    /// The plan of a bake with this plan's signals, `bake` time and `report_only`. The other
    /// options don't apply to a bake.
    pub fn into_bake(self) -> Plan {
        Plan {
            is_bake: true,
            report_only: self.report_only,
            bake: self.bake,
            thresholds: self.thresholds,
            if_no_data: self.if_no_data,
            counters: self.counters,
            queries: self.queries,
            allow_bypass: self.allow_bypass,
            ignore: self.ignore,
            ..Plan::default()
        }
    }

    /// Takes each option from `other` that this plan does not set. Lists are not merged.
    pub fn or(self, other: Plan) -> Plan {
        fn or<T: Default + PartialEq>(value: T, fallback: T) -> T {
            if value == T::default() {
                fallback
            } else {
                value
            }
        }

        Plan {
            steps_basis_points: or(self.steps_basis_points, other.steps_basis_points),
            step_time: or(self.step_time, other.step_time),
            bake: or(self.bake, other.bake),
            pause_at_basis_points: or(self.pause_at_basis_points, other.pause_at_basis_points),
            pause_for_checks: or(self.pause_for_checks, other.pause_for_checks),
            thresholds: or(self.thresholds, other.thresholds),
            if_held: or(self.if_held, other.if_held),
            if_no_data: or(self.if_no_data, other.if_no_data),
            report_only: or(self.report_only, other.report_only),
            counters: or(self.counters, other.counters),
            queries: or(self.queries, other.queries),
            allow_bypass: or(self.allow_bypass, other.allow_bypass),
            ignore: or(self.ignore, other.ignore),
            check_timeout: or(self.check_timeout, other.check_timeout),
            teardown_after: or(self.teardown_after, other.teardown_after),
            is_bake: or(self.is_bake, other.is_bake),
        }
    }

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
            counters: self.counters.clone(),
            queries: self.queries.clone(),
            allow_bypass: self.allow_bypass,
            ignore: self.ignore.clone(),
            check_timeout: duration_to_wire("check_timeout", self.check_timeout)?,
            teardown_after: duration_to_wire("teardown_after", self.teardown_after)?,
            is_bake: self.is_bake,
        })
    }
}

// === impl Steering ===

impl RolloutUpdate {
    /// Creates a request without conditions.
    pub fn new(service: impl Into<String>, action: wire::RolloutAction) -> Self {
        Self {
            service: service.into(),
            action,
            expected_id: None,
            group: None,
            checked_step: None,
            check_output: None,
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
