//! The routes that start, steer and read rollouts.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use serde::Deserialize;
use trimtab_proto::v1::get_rollout_request::Key;
use trimtab_proto::v1::{
    self, GetRolloutRequest, GetRolloutResponse, GroupRef, ListRolloutsRequest,
    ListRolloutsResponse, RolloutAction, RolloutPlan, StartRolloutRequest, StartRolloutResponse,
    SteerRolloutRequest, SteerRolloutResponse,
};
use trimtab_registry::name::GroupName;

use crate::api::Parts;
use crate::api::http::extract::{Change, Empty, Query, Service, millis};
use crate::api::http::reads::Answer;
use crate::errors::from_invalid;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct ListQuery {
    service: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Start {
    group: String,
    #[serde(default)]
    with: BTreeMap<String, String>,
    #[serde(default)]
    replace: bool,
    #[serde(default)]
    plan: Plan,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Plan {
    steps_basis_points: Vec<u32>,
    step_time_ms: Option<u64>,
    bake_ms: Option<u64>,
    pause_at_basis_points: Vec<u32>,
    pause_for_checks: bool,
    thresholds: Vec<String>,
    if_held: Option<IfHeld>,
    if_no_data: Option<IfNoData>,
    report_only: bool,
    counters: Vec<String>,
    queries: Vec<String>,
    allow_bypass: bool,
    ignore: Vec<String>,
    check_timeout_ms: Option<u64>,
    teardown_after_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum IfHeld {
    Hold = v1::IfHeld::Hold as isize,
    Rollback = v1::IfHeld::Rollback as isize,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum IfNoData {
    Hold = v1::IfNoData::Hold as isize,
    Continue = v1::IfNoData::Continue as isize,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Steer {
    expected_id: u64,
    group: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Checked {
    expected_id: u64,
    group: Option<String>,
    checked_step: Option<u32>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Promote {
    expected_id: u64,
    group: Option<String>,
    all: bool,
}

pub(crate) async fn list(
    State(parts): State<Parts>,
    Query(ListQuery { service }): Query<ListQuery>,
) -> Answer<ListRolloutsResponse> {
    Ok(Json(
        parts
            .monitor
            .list_rollouts(ListRolloutsRequest { service })
            .await?,
    ))
}

pub(crate) async fn get(
    State(parts): State<Parts>,
    Service(service): Service,
    _: Query<Empty>,
) -> Answer<GetRolloutResponse> {
    let key = Some(Key::Service(service.to_string()));
    Ok(Json(
        parts.monitor.get_rollout(GetRolloutRequest { key }).await?,
    ))
}

pub(crate) async fn start(
    State(parts): State<Parts>,
    change: Change<Start>,
) -> Answer<StartRolloutResponse> {
    let Start {
        group,
        with,
        replace,
        plan,
    } = change.body;
    let canaries = [(change.service, group)].into_iter().chain(with);
    let request = StartRolloutRequest {
        canaries: canaries
            .map(|(service, group)| GroupRef { service, group })
            .collect(),
        plan: Some(RolloutPlan {
            steps_basis_points: plan.steps_basis_points,
            step_time: millis(plan.step_time_ms),
            bake: millis(plan.bake_ms),
            pause_at_basis_points: plan.pause_at_basis_points,
            pause_for_checks: plan.pause_for_checks,
            thresholds: plan.thresholds,
            if_held: plan.if_held.map_or(0, |choice| choice as i32),
            if_no_data: plan.if_no_data.map_or(0, |choice| choice as i32),
            report_only: plan.report_only,
            counters: plan.counters,
            queries: plan.queries,
            allow_bypass: plan.allow_bypass,
            ignore: plan.ignore,
            check_timeout: millis(plan.check_timeout_ms),
            teardown_after: millis(plan.teardown_after_ms),
        }),
        replace,
        options: change.options,
    };
    Ok(Json(
        parts
            .operations
            .start_rollout(change.client, request)
            .await?,
    ))
}

pub(crate) async fn pause(
    State(parts): State<Parts>,
    change: Change<Steer>,
) -> Answer<SteerRolloutResponse> {
    steer(&parts, RolloutAction::Pause, change, |body| Checked {
        expected_id: body.expected_id,
        group: body.group,
        checked_step: None,
    })
    .await
}

pub(crate) async fn resume(
    State(parts): State<Parts>,
    change: Change<Checked>,
) -> Answer<SteerRolloutResponse> {
    steer(&parts, RolloutAction::Resume, change, |body| body).await
}

pub(crate) async fn promote(
    State(parts): State<Parts>,
    change: Change<Promote>,
) -> Answer<SteerRolloutResponse> {
    let action = if change.body.all {
        RolloutAction::PromoteAll
    } else {
        RolloutAction::Promote
    };
    steer(&parts, action, change, |body| Checked {
        expected_id: body.expected_id,
        group: body.group,
        checked_step: None,
    })
    .await
}

pub(crate) async fn abort(
    State(parts): State<Parts>,
    change: Change<Checked>,
) -> Answer<SteerRolloutResponse> {
    steer(&parts, RolloutAction::Abort, change, |body| body).await
}

async fn steer<T>(
    parts: &Parts,
    action: RolloutAction,
    change: Change<T>,
    conditions: fn(T) -> Checked,
) -> Answer<SteerRolloutResponse> {
    let Checked {
        expected_id,
        group,
        checked_step,
    } = conditions(change.body);
    // An empty name would check nothing.
    let group = group
        .map(|group| GroupName::parse(&group))
        .transpose()
        .map_err(from_invalid)?;
    let request = SteerRolloutRequest {
        service: change.service,
        action: action.into(),
        expected_id,
        group: group.map(|group| group.to_string()).unwrap_or_default(),
        checked_step,
        options: change.options,
        check_output: None,
    };
    Ok(Json(
        parts
            .operations
            .steer_rollout(change.client, request)
            .await?,
    ))
}
