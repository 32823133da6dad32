//! Removes the advice to roll back where the registry knows better (pure).

use trimtab_proto::v1::{ActionKind, Alarm, AlarmKind, CanaryAnalysis, SignalVerdict};
use trimtab_registry::name::ServiceName;
use trimtab_registry::notice::Verb;

use super::action;
use crate::monitor::stored_state::StoredState;

/// Corrects the advice to roll back a failing group, if that group is not a new release, if its
/// rollout was told to accept the change, or if the old release could not carry the calls.
pub(super) fn adjust(alarm: &mut Alarm, service: &ServiceName, stored: &StoredState) {
    let Some(rollback) = alarm
        .action
        .take_if(|action| action.kind() == ActionKind::Rollback)
    else {
        return;
    };
    let group = &rollback.target;

    let mut targets = stored.rollout.iter().flat_map(|rollout| &rollout.targets);
    let as_control = targets.find(|target| target.controls.contains(group));
    match as_control {
        Some(target) if stored.rollout_alarms.is_some() => {
            let canary = &target.canary;
            let role = format!("{group} is the control in the rollout of {canary}");
            if target.analysis.as_ref().is_some_and(is_only_control_worse) {
                alarm.advice = format!("{role}. To give {canary} all calls now");
                alarm.action = action(Verb::PromoteAll, service, canary);
            } else {
                alarm.advice = format!("{role}. To compare the two");
                alarm.action = action(Verb::RolloutStatus, service, "");
            }
        }
        None if may_be_intended(alarm.kind(), group, stored) => {
            alarm.advice = format!(
                "The rollout of {group} has --ignore or --threshold for this. To see its verdict"
            );
            alarm.action = action(Verb::RolloutStatus, service, "");
        }
        None => match stored
            .revocable
            .iter()
            .find(|(name, _)| name.as_str() == group)
        {
            Some((_, None)) => alarm.action = Some(rollback),
            Some((_, Some(small))) => {
                alarm.advice = format!(
                    "A rollback would overload {0}, which has {1} ready instances. Start more \
                     instances of {0} first",
                    small.group, small.ready
                );
            }
            None => alarm.advice.clear(),
        },
        Some(_) => alarm.advice.clear(),
    }
}

/// Whether the group is the canary of a live rollout whose plan changes a signal of this alarm.
fn may_be_intended(kind: AlarmKind, group: &str, stored: &StoredState) -> bool {
    let signals: &[&str] = match kind {
        AlarmKind::ReleaseHighErrorRate => &["error-rate", "success-rate"],
        AlarmKind::ReleaseHighLatency => &["latency"],
        _ => &[],
    };
    let is_live = stored.rollout_alarms.is_some();
    if !is_live {
        return false;
    }

    let mut overridden = stored
        .rollout
        .iter()
        .filter(|rollout| rollout.targets.iter().any(|target| target.canary == group))
        .flat_map(|rollout| &rollout.plan)
        .flat_map(|plan| {
            let ignored = plan.ignore.iter().map(|rule| &rule.signal);
            ignored.chain(plan.thresholds.iter().map(|threshold| &threshold.signal))
        });
    overridden.any(|signal| signals.contains(&signal.as_str()))
}

fn is_only_control_worse(verdict: &CanaryAnalysis) -> bool {
    // The signal `service` is about both releases together.
    let mut canary_signals = verdict
        .signals
        .iter()
        .filter(|signal| signal.name != "service");
    !verdict.control_problem.is_empty()
        && canary_signals.all(|signal| signal.verdict() != SignalVerdict::Fail)
}
