//! Alarms about a live rollout (pure).

use trimtab_proto::v1::alarm::Action;
use trimtab_proto::v1::{Alarm, AlarmKind, CanaryAnalysis, GroupRef, SignalAnswer};
use trimtab_registry::rejection::percent;
use trimtab_registry::rollout::{Cause, Rollout, SAFE_SHARE_MAX, State};
use trimtab_registry::service::Service;
use trimtab_rollout::stored_checkpoint;

use super::{alarm, command};
use crate::convert;
use crate::monitor::stored_state::StoredState;

/// The time in which a job begins a check and reports its result, besides the check itself.
const REPORTED_WITHIN_MS: u64 = 5_000;

/// The alarms of a live rollout that concern one of its services.
pub(in crate::monitor) fn alarms(rollout: &Rollout, service: &Service, now_ms: u64) -> Vec<Alarm> {
    let Some(canary) = rollout.canary(service.name()) else {
        return Vec::new();
    };
    let (name, group) = (&canary.service, &canary.group);
    let mut alarms = Vec::new();
    if rollout.state == State::Held {
        let (share, reason) = (percent(rollout.share()), &rollout.finding.message);
        let message = format!("the rollout of {group} is held at {share}%: {reason}");
        alarms.push(Alarm {
            group: group.to_string(),
            since: Some(convert::timestamp(rollout.changed_at_ms)),
            advice: "To see its signals, and then promote or abort it".to_owned(),
            action: command(format!("trimtab rollout status {name}")),
            ..alarm(AlarmKind::RolloutHeld, message)
        });
    }
    let limit = rollout.plan.check_timeout_seconds;
    let due_ms = rollout.changed_at_ms + u64::from(limit) * 1_000 + REPORTED_WITHIN_MS;
    if rollout.state == State::Paused && rollout.finding.cause == Cause::Check && now_ms > due_ms {
        let message = format!(
            "the rollout of {group} has waited for the check of its deploy job for more than {limit} s"
        );
        alarms.push(Alarm {
            group: group.to_string(),
            since: Some(convert::timestamp(due_ms)),
            advice: "If that job has ended, run the check in a new one".to_owned(),
            action: command(format!(
                "trimtab rollout wait {name} {group} --check COMMAND"
            )),
            ..alarm(AlarmKind::CheckOverdue, message)
        });
    }
    if let Err(finding) = service.check_control(canary) {
        let limit = percent(SAFE_SHARE_MAX);
        alarms.push(Alarm {
            advice: format!(
                "Start instances of {}. Until then the rollout of {group} makes no step beyond \
                 {limit}%",
                canary.control_names()
            ),
            ..alarm(AlarmKind::TooFewInstances, finding.message)
        });
    }
    alarms
}

/// The alarm about calls that go around the weights, while the leader scrapes.
pub(in crate::monitor) fn bypass(rollout: &Rollout, service: &Service) -> Option<Alarm> {
    let index = rollout
        .canaries
        .iter()
        .position(|canary| canary.service == *service.name())
        .filter(|_| rollout.is_judged())?;
    let stored = stored_checkpoint(rollout).services.into_iter().nth(index)?;
    (!stored.bypass.is_empty()).then(|| Alarm {
        group: stored.bypassed_group,
        advice: "Some callers ignore the weights, so a rollback does not reach them. If that is \
            intended, start rollouts with --allow-bypass"
            .to_owned(),
        ..alarm(AlarmKind::WeightsBypassed, stored.bypass)
    })
}

/// Corrects the advice to roll back a failing group, if that group is not a new release, or if its
/// rollout was told to accept the change.
pub(super) fn correct_advice(alarm: &mut Alarm, stored: &StoredState) {
    let Some(Action::Rollback(GroupRef { service, group })) = alarm.action.clone() else {
        return;
    };
    let mut targets = stored.rollout.iter().flat_map(|rollout| &rollout.targets);
    let as_control = targets.find(|target| target.controls.contains(&group));
    (alarm.advice, alarm.action) = match as_control {
        Some(target) if stored.rollout_alarms.is_some() => {
            let canary = &target.canary;
            let role = format!("{group} is the control in the rollout of {canary}");
            if target.analysis.as_ref().is_some_and(is_only_control_worse) {
                let line = format!("trimtab rollout promote {service} {canary} --all");
                (
                    format!("{role}. To give {canary} all calls now"),
                    command(line),
                )
            } else {
                let line = format!("trimtab rollout status {service}");
                (format!("{role}. To compare the two"), command(line))
            }
        }
        None if may_be_intended(alarm.kind(), &group, stored) => (
            format!(
                "The rollout of {group} has --ignore or --threshold for this. To see its verdict"
            ),
            command(format!("trimtab rollout status {service}")),
        ),
        None if stored.revocable.iter().any(|name| name.as_str() == group) => return,
        _ => Default::default(),
    };
}

/// Whether the group is the canary of a live rollout whose plan changes a signal of this alarm.
fn may_be_intended(kind: AlarmKind, group: &str, stored: &StoredState) -> bool {
    let signals: &[&str] = match kind {
        AlarmKind::ReleaseFails => &["failures", "successes"],
        AlarmKind::ReleaseSlow => &["latency"],
        _ => &[],
    };
    let live = stored
        .rollout
        .iter()
        .filter(|_| stored.rollout_alarms.is_some());
    let own = live.filter(|rollout| rollout.targets.iter().any(|target| target.canary == group));
    let plans = own.flat_map(|rollout| &rollout.plan);
    let mut entries = plans.flat_map(|plan| plan.ignore.iter().chain(&plan.thresholds));
    entries.any(|entry| signals.iter().any(|signal| entry.starts_with(signal)))
}

fn is_only_control_worse(verdict: &CanaryAnalysis) -> bool {
    // The signal `service` is about both releases together.
    let mut of_canary = verdict
        .signals
        .iter()
        .filter(|signal| signal.name != "service");
    !verdict.control_problem.is_empty()
        && of_canary.all(|signal| signal.answer() != SignalAnswer::Worse)
}

/// Whether a live rollout says the same by its own rule. `release_fails` and `release_slow` stay,
/// because a rollout may be unable to act, and it waits some minutes for a slow canary.
pub(super) fn is_replaced_by_rollout(alarm: &Alarm) -> bool {
    alarm.kind() == AlarmKind::ShareMissed
}
