//! Converts rollout requests and plans.

use std::time::Duration;

use trimtab_proto::v1;
use trimtab_proto::v1::signal_threshold::Limit;
use trimtab_registry::command::{NewCanary, StartRollout, UpdateRollout};
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::rejection::Invalid;
use trimtab_registry::revision::Revision;
use trimtab_registry::rollout::{
    Action, IfHeld, IfNoData, IgnoreRule, LimitKind, Plan, SignalThreshold, State,
};
use trimtab_registry::route::WHOLE;
use trimtab_registry::text::Identity;
use trimtab_registry::timestamp::Timestamp;
use trimtab_rollout::check_options;

use super::duration;
use super::route::parse_change_options;

pub(crate) fn parse_start_rollout(
    request: v1::StartRolloutRequest,
    identity: Identity,
    at: Timestamp,
) -> Result<StartRollout, Invalid> {
    let canaries = request.canaries.iter().map(|canary| {
        Ok(NewCanary {
            service: ServiceName::parse(&canary.service)?,
            group: GroupName::parse(&canary.group)?,
        })
    });

    Ok(StartRollout {
        canaries: canaries.collect::<Result<_, Invalid>>()?,
        plan: parse_plan(request.plan.unwrap_or_default())?,
        restart: request.restart,
        change: parse_change_options(request.options, identity, at)?,
    })
}

pub(crate) fn parse_update_rollout(
    request: v1::UpdateRolloutRequest,
    identity: Identity,
    at: Timestamp,
) -> Result<UpdateRollout, Invalid> {
    let action = match request.action() {
        v1::RolloutAction::Pause => Action::Pause,
        v1::RolloutAction::Resume => Action::Resume,
        v1::RolloutAction::Promote => Action::Promote,
        v1::RolloutAction::PromoteAll => Action::PromoteAll,
        v1::RolloutAction::Abort => Action::Abort,
        v1::RolloutAction::Unspecified => {
            return Err(unknown_value_error("action", request.action));
        }
    };

    let service = ServiceName::parse(&request.service)?;

    // On the wire, an ID of 0 matches any rollout and an empty group matches any group.
    let expected_id = (request.expected_id != 0).then_some(Revision(request.expected_id));
    let group = match request.group.as_str() {
        "" => None,
        name => Some(GroupName::parse(name)?),
    };

    Ok(UpdateRollout {
        service,
        action,
        expected_id,
        group,
        checked_step: request.checked_step,
        change: parse_change_options(request.options, identity, at)?,
    })
}

/// Fills in defaults and validates the plan before it's written to the log.
fn parse_plan(wire: v1::RolloutPlan) -> Result<Plan, Invalid> {
    let default = Plan::default();
    let if_held = match v1::IfHeld::try_from(wire.if_held) {
        Ok(v1::IfHeld::Unspecified | v1::IfHeld::Hold) => IfHeld::Hold,
        Ok(v1::IfHeld::Rollback) => IfHeld::RollBack,
        Err(_) => return Err(unknown_value_error("if_held", wire.if_held)),
    };
    let if_no_data = match v1::IfNoData::try_from(wire.if_no_data) {
        Ok(v1::IfNoData::Unspecified | v1::IfNoData::Hold) => IfNoData::Hold,
        Ok(v1::IfNoData::Continue) => IfNoData::Continue,
        Err(_) => return Err(unknown_value_error("if_no_data", wire.if_no_data)),
    };
    if wire.is_bake {
        check_bake(&wire)?;
    }

    // Every rollout ends at 100%. Requests may list that step explicitly, but stored plans leave it
    // implicit.
    let mut steps = wire.steps_basis_points;
    if steps.len() > 1 && steps.last() == Some(&WHOLE) {
        steps.pop();
    }
    if steps.is_empty() {
        steps = default.steps;
    }

    let thresholds = wire.thresholds.into_iter().map(parse_threshold);
    let plan = Plan {
        is_bake: wire.is_bake,
        is_revert: wire.is_revert,
        steps,
        step_seconds: parse_seconds("step_time", wire.step_time)?.unwrap_or(default.step_seconds),
        bake_seconds: parse_seconds("bake", wire.bake)?.unwrap_or(default.bake_seconds),
        pause_at: wire.pause_at_basis_points,
        pause_for_checks: wire.pause_for_checks,
        thresholds: thresholds.collect::<Result<_, _>>()?,
        if_held,
        if_no_data,
        report_only: wire.report_only,
        queries: sorted_and_unique(wire.queries),
        allow_bypass: wire.allow_bypass,
        ignore: sorted_and_unique(wire.ignore.into_iter().map(parse_ignore_rule).collect()),
        check_timeout_seconds: parse_seconds("check_timeout", wire.check_timeout)?
            .unwrap_or(default.check_timeout_seconds),
        teardown_after_seconds: parse_seconds("teardown_after", wire.teardown_after)?,
    };

    plan.check()?;
    check_options(&plan)?;
    Ok(plan)
}

fn parse_threshold(wire: v1::SignalThreshold) -> Result<SignalThreshold, Invalid> {
    let (kind, limit) = match wire.limit {
        Some(Limit::Ratio(ratio)) => (LimitKind::Ratio, ratio),
        Some(Limit::MarginPercent(margin)) => (LimitKind::MarginPercent, margin),
        Some(Limit::MarginMs(margin)) => (LimitKind::MarginMs, margin),
        Some(Limit::Margin(margin)) => (LimitKind::Margin, margin),
        None => {
            return Err(Invalid::new(
                "threshold",
                wire.signal,
                "must have a ratio or a margin",
            ));
        }
    };
    SignalThreshold::new(wire.signal, kind, limit)
}

fn parse_ignore_rule(wire: v1::IgnoreRule) -> IgnoreRule {
    IgnoreRule {
        signal: wire.signal,
        scope: Some(wire.scope).filter(|scope| !scope.is_empty()),
    }
}

/// Normalizes a list, so that plans with the same entries are equal.
fn sorted_and_unique<T: Ord>(mut entries: Vec<T>) -> Vec<T> {
    entries.sort_unstable();
    entries.dedup();
    entries
}

/// Rejects options that a bake would ignore.
fn check_bake(wire: &v1::RolloutPlan) -> Result<(), Invalid> {
    let options = [
        ("steps", !wire.steps_basis_points.is_empty()),
        ("step_time", wire.step_time.is_some()),
        ("pause_at", !wire.pause_at_basis_points.is_empty()),
        ("pause_for_checks", wire.pause_for_checks),
        ("if_held", wire.if_held() == v1::IfHeld::Rollback),
        ("teardown_after", wire.teardown_after.is_some()),
        ("is_revert", wire.is_revert),
    ];
    match options.into_iter().find(|(_, is_set)| *is_set) {
        Some((field, _)) => Err(Invalid::new(
            field,
            "set",
            "must be unset when is_bake is true",
        )),
        None => Ok(()),
    }
}

/// Converts a duration to whole seconds, rounded up.
fn parse_seconds(field: &str, wire: Option<prost_types::Duration>) -> Result<Option<u32>, Invalid> {
    let Some(wire) = wire else {
        return Ok(None);
    };
    let time = trimtab_proto::duration::parse(&wire)
        .ok_or_else(|| Invalid::new(field, wire, "must not be negative"))?;
    let seconds = time.as_nanos().div_ceil(1_000_000_000);
    Ok(Some(u32::try_from(seconds).unwrap_or(u32::MAX)))
}

fn unknown_value_error(field: &str, number: i32) -> Invalid {
    Invalid::new(
        field,
        number,
        "must be a value supported by this version of trimtab",
    )
}

pub(crate) fn rollout_plan(plan: &Plan) -> v1::RolloutPlan {
    let time = |seconds: u32| duration(Duration::from_secs(seconds.into()));
    let if_held = match plan.if_held {
        IfHeld::Hold => v1::IfHeld::Hold,
        IfHeld::RollBack => v1::IfHeld::Rollback,
    };
    let if_no_data = match plan.if_no_data {
        IfNoData::Hold => v1::IfNoData::Hold,
        IfNoData::Continue => v1::IfNoData::Continue,
    };

    v1::RolloutPlan {
        steps_basis_points: plan.steps.clone(),
        step_time: Some(time(plan.step_seconds)),
        bake: Some(time(plan.bake_seconds)),
        pause_at_basis_points: plan.pause_at.clone(),
        pause_for_checks: plan.pause_for_checks,
        thresholds: plan.thresholds.iter().map(signal_threshold).collect(),
        if_held: if_held.into(),
        if_no_data: if_no_data.into(),
        report_only: plan.report_only,
        queries: plan.queries.clone(),
        allow_bypass: plan.allow_bypass,
        ignore: plan.ignore.iter().map(ignore_rule).collect(),
        check_timeout: Some(time(plan.check_timeout_seconds)),
        teardown_after: plan.teardown_after_seconds.map(time),
        is_bake: plan.is_bake,
        is_revert: plan.is_revert,
    }
}

fn signal_threshold(threshold: &SignalThreshold) -> v1::SignalThreshold {
    let value = threshold.limit.get();
    let limit = match threshold.kind {
        LimitKind::Ratio => Limit::Ratio(value),
        LimitKind::MarginPercent => Limit::MarginPercent(value),
        LimitKind::MarginMs => Limit::MarginMs(value),
        LimitKind::Margin => Limit::Margin(value),
    };
    v1::SignalThreshold {
        signal: threshold.signal.clone(),
        limit: Some(limit),
    }
}

fn ignore_rule(rule: &IgnoreRule) -> v1::IgnoreRule {
    v1::IgnoreRule {
        signal: rule.signal.clone(),
        scope: rule.scope.clone().unwrap_or_default(),
    }
}

pub(crate) fn rollout_state(state: State) -> v1::RolloutState {
    match state {
        State::Starting => v1::RolloutState::Starting,
        State::Progressing => v1::RolloutState::Progressing,
        State::Paused => v1::RolloutState::Paused,
        State::Held => v1::RolloutState::Held,
        State::Completed => v1::RolloutState::Completed,
        State::RolledBack => v1::RolloutState::RolledBack,
        State::TakenOver => v1::RolloutState::TakenOver,
        State::Passed => v1::RolloutState::Passed,
        State::NotAnalyzed => v1::RolloutState::NotAnalyzed,
    }
}
