//! Handlers that start, control and inspect rollouts.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use serde::Deserialize;
use trimtab_proto::v1::get_rollout_request::Key;
use trimtab_proto::v1::{
    GetRolloutRequest, GetRolloutResponse, GroupRef, ListRolloutsRequest, ListRolloutsResponse,
    RolloutAction, RolloutPlan, StartRolloutRequest, StartRolloutResponse, UpdateRolloutRequest,
    UpdateRolloutResponse,
};
use trimtab_registry::name::GroupName;

use crate::api::Components;
use crate::api::http::extract::{Change, Empty, Query, Service};
use crate::api::http::reads::JsonResult;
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
    restart: bool,
    #[serde(default)]
    plan: RolloutPlan,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Pause {
    expected_id: u64,
    group: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Preconditions {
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

impl From<Pause> for Preconditions {
    fn from(body: Pause) -> Preconditions {
        Preconditions {
            expected_id: body.expected_id,
            group: body.group,
            checked_step: None,
        }
    }
}

impl From<Promote> for Preconditions {
    fn from(body: Promote) -> Preconditions {
        Preconditions {
            expected_id: body.expected_id,
            group: body.group,
            checked_step: None,
        }
    }
}

pub(crate) async fn list(
    State(components): State<Components>,
    Query(ListQuery { service }): Query<ListQuery>,
) -> JsonResult<ListRolloutsResponse> {
    Ok(Json(
        components
            .monitor
            .list_rollouts(ListRolloutsRequest { service })
            .await?,
    ))
}

pub(crate) async fn get(
    State(components): State<Components>,
    Service(service): Service,
    _: Query<Empty>,
) -> JsonResult<GetRolloutResponse> {
    let key = Some(Key::Service(service.to_string()));
    Ok(Json(
        components
            .monitor
            .get_rollout(GetRolloutRequest { key })
            .await?,
    ))
}

pub(crate) async fn start(
    State(components): State<Components>,
    change: Change<Start>,
) -> JsonResult<StartRolloutResponse> {
    let Start {
        group,
        with,
        restart,
        plan,
    } = change.body;
    let canaries = [(change.service, group)].into_iter().chain(with);
    let request = StartRolloutRequest {
        canaries: canaries
            .map(|(service, group)| GroupRef { service, group })
            .collect(),
        plan: Some(plan),
        restart,
        options: change.options,
    };
    Ok(Json(
        components
            .operations
            .start_rollout(change.client, request)
            .await?,
    ))
}

pub(crate) async fn pause(
    State(components): State<Components>,
    change: Change<Pause>,
) -> JsonResult<UpdateRolloutResponse> {
    update(&components, RolloutAction::Pause, change).await
}

pub(crate) async fn resume(
    State(components): State<Components>,
    change: Change<Preconditions>,
) -> JsonResult<UpdateRolloutResponse> {
    update(&components, RolloutAction::Resume, change).await
}

pub(crate) async fn promote(
    State(components): State<Components>,
    change: Change<Promote>,
) -> JsonResult<UpdateRolloutResponse> {
    let action = if change.body.all {
        RolloutAction::PromoteAll
    } else {
        RolloutAction::Promote
    };
    update(&components, action, change).await
}

pub(crate) async fn abort(
    State(components): State<Components>,
    change: Change<Preconditions>,
) -> JsonResult<UpdateRolloutResponse> {
    update(&components, RolloutAction::Abort, change).await
}

async fn update<T: Into<Preconditions>>(
    components: &Components,
    action: RolloutAction,
    change: Change<T>,
) -> JsonResult<UpdateRolloutResponse> {
    let Preconditions {
        expected_id,
        group,
        checked_step,
    } = change.body.into();

    // Validate the name here, because an empty string would silently disable the precondition.
    let group = group
        .map(|group| GroupName::parse(&group))
        .transpose()
        .map_err(from_invalid)?;

    let request = UpdateRolloutRequest {
        service: change.service,
        action: action.into(),
        expected_id,
        group: group.map(|group| group.to_string()).unwrap_or_default(),
        checked_step,
        options: change.options,
    };
    Ok(Json(
        components
            .operations
            .update_rollout(change.client, request)
            .await?,
    ))
}
