//! Makes alarms give the same advice as the deploy's status (pure).
//!
//! The status depends on which alarms are firing, so this takes two passes: [`adjust_rollbacks`]
//! while the alarms are being raised, and [`fill_in`] once the status is known.

use trimtab_proto::v1::{ActionKind, Alarm, AlarmKind, DeployStatus, ServiceTotals};
use trimtab_registry::name::{GroupName, ServiceName};
use trimtab_registry::notice::Verb;
use trimtab_rollout::status::{self, ErrorRates, RollbackAdvice};

use super::action;
use crate::monitor::describe_deploy::DeployState;

/// Replaces or removes each suggested rollback that would be rejected, useless or harmful.
pub(super) fn adjust_rollbacks(
    alarms: &mut [Alarm],
    service: &ServiceName,
    deploy: &DeployState,
    totals: &ServiceTotals,
) {
    for alarm in alarms.iter_mut() {
        alarm.service = service.to_string();
    }

    let mut error_rates = ErrorRates::default();
    error_rates.set(service.as_str(), totals);

    let firing = alarms.to_vec();
    for alarm in alarms {
        let rollback = alarm
            .action
            .take_if(|action| action.kind() == ActionKind::Rollback);
        if let Some(group) = rollback.and_then(|rollback| rollback.target.parse().ok()) {
            adjust_rollback(alarm, service, &group, deploy, &firing, &error_rates);
        }
    }
}

fn adjust_rollback(
    alarm: &mut Alarm,
    service: &ServiceName,
    group: &GroupName,
    deploy: &DeployState,
    firing: &[Alarm],
    error_rates: &ErrorRates,
) {
    if let Some(rollout) = deploy.live_rollout() {
        let canary = rollout.canary(service);
        if canary.is_some_and(|canary| canary.controls.contains(group)) {
            *alarm = deferred(std::mem::take(alarm), service);
            return;
        }
        if status::is_tolerated(alarm, rollout) {
            alarm.advice = format!(
                "The rollout of {group} overrides this signal with --ignore or --threshold. To \
                 see its verdict"
            );
            alarm.action = action(Verb::RolloutStatus, service, "");
            return;
        }
    }

    match deploy.rollback_advice(service, group, firing, error_rates) {
        RollbackAdvice::Safe(rollback) => alarm.action = Some(rollback),
        RollbackAdvice::Doubtful(advice, rollback) => {
            alarm.advice = advice;
            alarm.action = Some(rollback);
        }
        RollbackAdvice::Unsafe(warning, _) | RollbackAdvice::Instead(warning, _) => {
            alarm.advice = warning
        }
        RollbackAdvice::Unavailable => alarm.advice.clear(),
    }
}

/// Leaves an alarm's advice to [`fill_in`]. Until then, it only points to the rollout.
pub(super) fn deferred(alarm: Alarm, service: &ServiceName) -> Alarm {
    Alarm {
        advice: String::new(),
        action: action(Verb::RolloutStatus, service, ""),
        ..alarm
    }
}

/// Gives each [`deferred`] alarm the best advice from the live rollout's `status`.
pub(in crate::monitor) fn fill_in(alarms: &mut [Alarm], status: &DeployStatus) {
    for alarm in alarms {
        let shows_rollout = alarm
            .action
            .as_ref()
            .is_some_and(|action| action.kind() == ActionKind::ShowService);
        if !shows_rollout || !alarm.advice.is_empty() {
            continue;
        }

        if alarm.kind() == AlarmKind::RolloutHeld {
            let problem = Some(&status.problem).filter(|problem| !problem.is_empty());
            alarm.details = problem
                .into_iter()
                .chain(&status.reasons)
                .cloned()
                .collect();
        }
        if let Some(best) = status.advice().next() {
            alarm.advice.clone_from(&best.advice);
            alarm.action.clone_from(&best.action);
        }
    }
}
